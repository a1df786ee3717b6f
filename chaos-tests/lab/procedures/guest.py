"""The VM `web` of the procedures, and a model of its disk."""

import shutil
import struct
import subprocess
from pathlib import Path

from hosts import NODES, Failure, Host
from pages import REPOSITORY, code_blocks, read_page

FSTAB = "/dev/vda1 / ext4 defaults 0 1"
MIB = 1024 * 1024
SECTOR = 512
PARTITION_TABLE = 446
LINUX_PARTITION = 0x83


class Guest:
    def __init__(self, work: Path, hosts: dict[str, Host]) -> None:
        self.work = work
        self.hosts = hosts
        self.model = work / "model.qcow2"
        self.writes = 0

    def create_files(self) -> None:
        """Writes web.xml, and web.qcow2 with the tests' guest and a small file system."""
        [xml] = code_blocks(read_page("ha-vm"), "xml")
        xml = xml.replace("type='kvm'", "type='qemu'").replace("unit='GiB'>1<", "unit='MiB'>32<")
        (self.work / "share/web.xml").write_text(xml)

        program = bytearray((REPOSITORY / "sdm/demo-support/src/guest.bin").read_bytes())
        struct.pack_into("<4xB3xII", program, PARTITION_TABLE, LINUX_PARTITION, MIB // SECTOR, 8 * MIB // SECTOR)
        raw = self.work / "web.raw"
        raw.write_bytes(program.ljust(9 * MIB, b"\0"))
        files = self.work / "files"
        (files / "etc").mkdir(parents=True)
        (files / "etc/fstab").write_text(FSTAB + "\n")
        subprocess.run(["mkfs.ext4", "-qF", "-E", f"offset={MIB}", "-d", files, raw, "8M"], check=True)
        subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, self.model], check=True)
        subprocess.run(["qemu-img", "resize", "-q", self.model, "2G"], check=True)
        shutil.copy(self.model, self.work / "share/web.qcow2")

    def host(self) -> Host:
        """Fails unless exactly one host runs the VM."""
        running = [name for name in NODES if self.hosts[name].try_run("virsh domstate web").stdout.strip() == "running"]
        if len(running) != 1:
            raise Failure(f"web runs on {running}")
        return self.hosts[running[0]]

    def process(self) -> tuple[str, str]:
        host = self.host()
        return host.name, host.run("cat /run/libvirt/qemu/web.pid")

    def send(self, request: str) -> None:
        """Sends a request of qemu-io through the VM's device."""
        host = self.host()
        device = "/machine/peripheral/virtio-disk0/virtio-backend"
        for command in [request, "flush"]:
            host.run(f"virsh qemu-monitor-command web --hmp 'qemu-io -d {device} \"{command}\"'")

    def write(self) -> None:
        """Writes a new block to the disk and to the model."""
        self.writes += 1
        request = f"write -q -P {self.writes} {16 + self.writes}M 64k"
        self.send(request)
        subprocess.run(["qemu-io", "-c", request, self.model], check=True)

    def verify(self) -> None:
        self.write()
        self.hosts["kvm1"].run(
            "sdm vm snapshot web result"
            " && sdm disk export web-root result.qcow2 --snapshot result --format qcow2"
            " && mv result.qcow2 /share/"
        )
        subprocess.run(["qemu-img", "compare", self.model, self.work / "share/result.qcow2"], check=True)
