#!/usr/bin/env python3
"""Decodes wire messages, using only the notation in messages.md.

    decode.py packet HEX   a packet; a body without one: decode.py hello HEX, decode.py spread-head HEX
    decode.py --golden     every message in crates/proto/src/wire/golden.txt
    decode.py --vectors    every line of vectors.txt
"""

import json
import pathlib
import re
import sys

HERE = pathlib.Path(__file__).parent
NOTATION = (HERE / "messages.md").read_text().split("```text\n")[2].split("```")[0]
TYPES = dict(re.findall(r"^(\w+) +(.+)$", NOTATION, re.MULTILINE))
KINDS = dict(re.findall(r"^\| (\d+) \| `(\w+)`", (HERE / "messages.md").read_text(), re.MULTILINE))
BARE = {"hello": "Introduction", "spread-head": "SpreadHead"}
SIGNED = {"phalanx claim v1": "ClaimBody", "phalanx record v1": "SignedBody"}
PACKED_STEPS = {"seq": 1, "version": 1, "timestamp_ms": 0, "ttl_ms": 0, "length of key": 0, "length of value": 0}


class Reader:
    """Reads bytes from the front, and notes what they were."""

    def __init__(self, data):
        self.data, self.at, self.lines = data, 0, []

    def take(self, length):
        if self.at + length > len(self.data):
            raise ValueError(f"{length} bytes wanted at {self.at}, {len(self.data) - self.at} are there")
        self.at += length
        return self.data[self.at - length : self.at]

    def note(self, since, depth, text):
        self.lines.append((self.data[since : self.at].hex(" "), "  " * depth + text))

    def leb128(self):
        number, shift, byte = 0, 0, 128
        while byte & 128:
            byte = self.take(1)[0]
            number |= (byte & 127) << shift
            shift += 7
        return number

    def text(self, label):
        """Reads a string that ends with a zero byte."""
        since = self.at
        text = self.take(self.data.index(0, since) + 1 - since)[:-1].decode()
        self.note(since, 0, f"{label}: {json.dumps(text)}")
        return text

    def skip(self):
        """Passes a value with all that it contains."""
        mark, length = self.data[self.at], self.value()
        is_map, is_array = mark >> 4 == 8 or mark == 0xDE, mark >> 4 == 9 or mark == 0xDC
        for _ in range(2 * length if is_map else length if is_array else 0):
            self.skip()

    def value(self):
        """A MessagePack value without others in it; of an array or a map its length."""
        mark = self.take(1)[0]
        if mark < 0x80:
            return mark
        if mark < 0xA0:
            return mark & 15
        if mark < 0xC0:
            return self.take(mark & 31).decode()
        if mark in (0xC0, 0xC2, 0xC3):
            return {0xC0: None, 0xC2: False, 0xC3: True}[mark]
        width = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD9: 1, 0xDA: 2, 0xDC: 2, 0xDE: 2}
        number = int.from_bytes(self.take(width[mark]), "big")
        if mark in (0xC4, 0xC5, 0xC6):
            return self.take(number)
        return self.take(number).decode() if mark in (0xD9, 0xDA) else number


def split(text):
    """At the commas that stand in no bracket."""
    return re.findall(r"(?:[^,(\[{]|\([^)]*\)|\[[^\]]*\]|\{[^}]*\})+", text)


def read(reader, kind, name, depth=0):
    """Reads one value of that type."""
    since, label = reader.at, name + ": " if name else ""
    if kind.endswith("?") and reader.data[reader.at] == 0xC0:
        reader.take(1)
        return reader.note(since, depth, f"{label}none")
    kind = kind.removesuffix("?")
    if " | " in kind and kind.startswith("{"):  # a map of one, whose key says which
        variants = dict(re.findall(r'\{"(\w+)":(.+?)\}(?: \||$)', kind))
        reader.value()
        which = reader.value()
        reader.note(since, depth, f"{label}{which}")
        return read(reader, variants[which], "", depth + 1)
    if kind in TYPES and ": " in TYPES[kind]:
        fields = [field.strip().split(": ") for field in split(TYPES[kind])]
        length = reader.value()
        reader.note(since, depth, f"{label}{kind}")
        if length < sum("|absent" not in of for _, of in fields):
            raise ValueError(f"{kind} has {len(fields)} fields, not {length}")
        for field, of in fields[:length]:
            if (kind, field) == ("PackedBatch", "records"):
                packed_records(reader, depth + 1)
            else:
                read(reader, of.removesuffix("|absent"), field, depth + 1)
        for _ in range(len(fields), length):
            since = reader.at
            reader.skip()
            reader.note(since, depth + 1, "unknown field")
        return None
    if kind in TYPES:
        return read(reader, TYPES[kind], name, depth)
    if kind.startswith("bin<"):
        inner = Reader(bytes(reader.value()))
        try:
            read(inner, kind[4:-1], "", depth + 1)
        except (KeyError, ValueError, IndexError, AttributeError):
            inner.lines = []  # opaque bytes, as in the golden hello
        if inner.lines:
            head = reader.at - len(inner.data)
            reader.lines.append((reader.data[since:head].hex(" "), "  " * depth + f"{label}{len(inner.data)} bytes"))
            return reader.lines.extend(inner.lines)
        reader.at, kind = since, "bin"
    if kind.startswith(("[", "(", "{")):
        inner, length = kind[1:-1], reader.value()
        reader.note(since, depth, f"{label}{'map' if kind[0] == '{' else 'array'} of {length}")
        parts = {"(": split(inner), "{": inner.split(":") * length}.get(kind[0]) or [inner.split(";")[0]] * length
        return [read(reader, part, "", depth + 1) for part in parts]
    value = reader.value()
    text = value.hex(" ") if isinstance(value, bytes) else json.dumps(value)
    reader.note(since, depth, f"{label}{text}")


def packed_records(reader, depth):
    """Reads the field `records` of a `PackedBatch`."""
    since = reader.at
    length = len(reader.value())
    end = reader.at
    reader.at -= length
    reader.note(since, depth, f"records: {length} bytes")

    numbers, key = dict.fromkeys(PACKED_STEPS, 0), b""
    while reader.at < end:
        since = reader.at
        flags, prefix = reader.take(2)
        for bit, (name, step) in enumerate(PACKED_STEPS.items()):
            if flags >> bit & 1:
                zigzag = reader.leb128()
                step = (zigzag >> 1) ^ -(zigzag & 1)
            numbers[name] = (numbers[name] + step) % 2**64
        if prefix > min(64, len(key), numbers["length of key"]):
            raise ValueError(f"the prefix at {since + 1} is too long")
        key = key[:prefix] + reader.take(numbers["length of key"] - prefix)
        value = reader.take(numbers["length of value"])

        record = {name: numbers[name] for name in ("seq", "version", "timestamp_ms")}
        record["ttl_ms"] = numbers["ttl_ms"] if flags & 128 else None
        record.update(deleted=bool(flags & 64), key=key.decode(), value=value.hex(" "))
        reader.note(since, depth + 1, json.dumps(record))
    if reader.at != end:
        raise ValueError(f"the packed records end at {reader.at}, not at {end}")


def length_of(reader, depth, what):
    since, length = reader.at, reader.leb128()
    reader.note(since, depth, f"{what} {length}")
    return reader.at + length


def parts(reader, last, depth=0):
    """The parts of a packet, or of what is spread."""
    while reader.at < last:
        kind = reader.take(1)[0]
        reader.note(reader.at - 1, depth, f"kind {kind}")
        end = length_of(reader, depth, "length")
        if kind == 10:
            length_of(reader, depth + 1, "length of the head")
            read(reader, "SpreadHead", "", depth + 1)
            parts(reader, end, depth + 1)
        elif reader.at < end:
            read(reader, KINDS[str(kind)], "", depth)
        if reader.at != end:
            raise ValueError(f"the body ends at {reader.at}, not at {end}")


def explain(name, data):
    """The bytes of a packet or a bare body, line by line."""
    reader = Reader(data)
    if name in BARE:
        read(reader, BARE[name], "")
    elif name.endswith("-signed"):
        body = SIGNED[reader.text("prefix")]
        reader.text("cluster")
        read(reader, body, "")
    elif name.endswith("-signature"):
        reader.note(0, 0, f"scheme 0x{reader.take(2).hex()}")
        reader.note(2, 0, f"signature of {len(reader.take(len(data) - 2))} bytes")
    elif name == "public-key":
        reader.note(0, 0, f"key of {len(reader.take(len(data)))} bytes")
    elif name.startswith("direct-"):  # what stands before a program's own message: transport.md
        reader.note(0, 0, "an answer is wanted" if reader.take(1)[0] else "no answer is wanted")
        since, channel = reader.at, reader.take(len(data) - 1).decode()
        reader.note(since, 0, f"channel: {json.dumps(channel)}")
    else:
        reader.note(0, 0, f"packet version {reader.take(1)[0]}")
        parts(reader, len(data))
    if reader.at != len(data):
        raise ValueError(f"{len(data) - reader.at} bytes are left over")
    return reader.lines


def show(name, data):
    lines = explain(name, data)
    width = max(len(code) for code, _ in lines)
    return "\n".join(f"{code:{width}}   {text}" for code, text in lines)


def show_file(path):
    for line in path.read_text().splitlines():
        name, code = line.split()
        print(f"# {name}\n{show(name, bytes.fromhex(code))}\n")


if __name__ == "__main__":
    if sys.argv[1:] == ["--golden"]:
        show_file(HERE / "../../../crates/proto/src/wire/golden.txt")
    elif sys.argv[1:] == ["--vectors"]:
        show_file(HERE / "vectors.txt")
    elif len(sys.argv) == 3:
        try:
            print(show(sys.argv[1], bytes.fromhex(sys.argv[2])))
        except ValueError as fault:
            sys.exit(f"not what {sys.argv[1]} promises: {fault}")
    else:
        sys.exit(__doc__)
