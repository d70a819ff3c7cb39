"""Tags the wheel with the platforms on which its binary runs."""

import os
import pathlib
import struct
import zlib

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ELF_64_LITTLE_ENDIAN = b"\x7fELF\x02\x01"
ARCHITECTURES = {62: "x86_64", 183: "aarch64"}
PT_INTERP = 3


def platform_tag(binary):
    with open(binary, "rb") as file:
        header = file.read(64)
        machine = int.from_bytes(header[18:20], "little")
        if not header.startswith(ELF_64_LITTLE_ENDIAN) or machine not in ARCHITECTURES:
            raise ValueError("the binary is not a Linux program for x86-64 or AArch64")
        (table_offset,) = struct.unpack_from("<Q", header, 32)
        entry_size, entry_count = struct.unpack_from("<HH", header, 54)
        file.seek(table_offset)
        segment_types = [int.from_bytes(file.read(entry_size)[:4], "little") for _ in range(entry_count)]
    architecture = ARCHITECTURES[machine]
    if PT_INTERP in segment_types:
        # A dynamically linked binary needs the libraries of this machine. PyPI rejects this tag.
        return f"linux_{architecture}"
    return f"manylinux2014_{architecture}.manylinux_2_17_{architecture}.musllinux_1_1_{architecture}"


class PlatformHook(BuildHookInterface):
    def initialize(self, version, build_data):
        if "WHEEL_COMPRESSION" in os.environ:
            # Hatchling has no such option, and leaves the level to this default.
            zlib.Z_DEFAULT_COMPRESSION = int(os.environ["WHEEL_COMPRESSION"])
        build_data["pure_python"] = False
        build_data["tag"] = "py3-none-" + platform_tag(pathlib.Path(self.root, "bin/helenus"))
