# Vault Agent's configuration for the node lb-1: see docs/vault.md.
auto_auth {
  method "approle" {
    config = {
      role_id_file_path                   = "/etc/phalanx/vault/role-id"
      secret_id_file_path                 = "/etc/phalanx/vault/secret-id"
      remove_secret_id_file_after_reading = false # a restart needs it again
    }
  }
}

template_config {
  static_secret_render_interval = "10s" # how often to fetch the roots and the lists; the default is 5m
}

template {
  destination = "/etc/phalanx/vault/node.pem"
  perms       = "0600"
  contents    = <<END
{{ with pkiCert "edge-nodes/issue/lb-1" "uri_sans=spiffe://edge/node/lb-1" -}}
{{ .Cert }}{{ .CA }}{{ .Key }}
{{- end }}
END
}

template {
  destination = "/etc/phalanx/vault/ca.pem"
  perms       = "0644"
  contents    = <<END
{{ range secrets "edge-root/issuers" -}}
{{ with secret (print "edge-root/issuer/" . "/json") }}{{ .Data.certificate }}{{ end }}
{{ end -}}
END
}

template {
  destination = "/etc/phalanx/vault/crl.pem"
  perms       = "0644"
  contents    = <<END
{{ range $mount := split " " "edge-root edge-nodes" }}{{ range secrets (print $mount "/issuers") -}}
{{ with secret (print $mount "/issuer/" . "/crl") }}{{ .Data.crl }}{{ end }}
{{ end }}{{ end -}}
END
}
