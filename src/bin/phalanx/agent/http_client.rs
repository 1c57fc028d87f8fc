//! The agent's HTTP client.
