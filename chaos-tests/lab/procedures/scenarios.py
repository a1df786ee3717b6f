"""The order in which the procedures are followed, the faults before them, and the checks after them.

stock-host.sh runs this file, with the arguments DIR SCENARIO FILE.deb [FORMER.deb FORMER_CHECKOUT].
"""

import shutil
import sys
from pathlib import Path

from console import Console
from guest import FSTAB, Guest
from hosts import ADDRESSES, NODES, STOCK_HOST, Failure, Host, create_network, wait_until
from pages import REPOSITORY

# The guest writes only to a second disk that has a boot order.
WRITING_VM = """<domain type='qemu'>
  <name>mail</name><memory unit='MiB'>32</memory><os><type>hvm</type></os>
  <devices>
    <disk><source sdm='mail-root'/><target dev='vda' bus='virtio'/><boot order='1'/></disk>
    <disk><source sdm='mail-data'/><target dev='vdb' bus='virtio'/><boot order='2'/></disk>
  </devices>
</domain>"""


class Site:
    def __init__(self, image: Path) -> None:
        self.image = image
        self.work = image / "procedures"
        self.console = Console(self.work)
        self.hosts = self.console.hosts
        self.kvm1 = self.hosts["kvm1"]
        self.guest = Guest(self.work, self.hosts)

    def boot(self, package: Path) -> None:
        shutil.rmtree(self.work, ignore_errors=True)
        (self.work / "share").mkdir(parents=True)
        for file in [self.image / "key", STOCK_HOST.parent / "guest/site-host", STOCK_HOST.parent / "guest/ipmitool"]:
            shutil.copy(file, self.work / "share")
        self.guest.create_files()
        create_network()
        for host in self.hosts.values():
            host.create()
            host.power_on()
        for name, host in self.hosts.items():
            host.await_boot()
            host.run(f"bash /share/site-host {ADDRESSES[name]}")
        self.copy_package(package)

    def copy_package(self, package: Path) -> None:
        shutil.copy(package, self.work / "share")
        for name in NODES:
            self.hosts[name].run(f"rm -f sdm_*.deb && cp /share/{package.name} .")

    def move_vm(self, name: str) -> None:
        if self.guest.host().name != name:
            self.kvm1.run(f"crm_resource --resource web --move --node {name} && crm_resource --wait")
            self.kvm1.run("crm_resource --resource web --clear")


def require(condition: bool, message: str) -> None:
    if not condition:
        raise Failure(message)


def define_second_vm(site: Site) -> None:
    """Pacemaker does not manage this VM."""
    site.kvm1.run("sdm disk import web.qcow2 --name db-root --domain data && sed s/web/db/ web.xml | sdm vm define -")


def maintain_host(site: Site) -> None:
    site.move_vm("kvm2")
    site.hosts["kvm2"].run("sdm vm start db")
    site.console.follow("maintenance")
    require("migrated" in site.guest.host().run("virsh domstate --reason web"), "web has not migrated")
    site.kvm1.run("sdm vm stop db --force")


def lose_host(site: Site, has_power_switch: bool = True) -> None:
    site.move_vm("kvm3")
    kvm3 = site.hosts["kvm3"]
    kvm3.run("sdm vm start db")
    site.guest.write()
    # The power cut must not take the installation of the last minute with it.
    kvm3.run("sync")
    kvm3.power_off()
    skipped = ""
    if not has_power_switch:
        kvm3.power_file.unlink()
        site.kvm1.await_success("crm_mon -1 | grep kvm3.*UNCLEAN")
        site.kvm1.await_success("sdm status | grep VM_UNFENCED")
        site.kvm1.run("! sdm vm start db")
        skipped = "Check what has restarted"

    def repair_host() -> None:
        kvm3.power_on()
        kvm3.await_boot()

    site.console.follow("host-died", before={"Bring the host back": repair_host}, skip=skipped)
    site.kvm1.run("sdm vm stop db --force")


def restore_vm(site: Site) -> None:
    # The model does not get this write, so the final comparison needs the restore.
    site.guest.send("write -q -P 255 1M 1M")

    def take_from_pacemaker() -> None:
        site.kvm1.run("pcs resource disable web --wait && pcs resource unmanage web")

    site.console.follow("restore", before={"Restore the whole VM": take_from_pacemaker})
    site.kvm1.run("sdm vm stop web --force && pcs resource manage web && pcs resource enable web --wait")
    require(site.kvm1.run("cat fstab") == FSTAB, "the restored file is wrong")


def fill_storage(site: Site) -> None:
    site.kvm1.run("mkdir /mnt/backup/spare && sdm domain create spare --path /mnt/backup/spare")
    site.kvm1.run("sdm domain set data --retention 7d")
    site.kvm1.run("sdm disk create old-test --domain data --size 50M --preallocate && sdm disk delete old-test --yes")
    site.kvm1.run("sdm disk import web.qcow2 --name mail-root --domain data")
    site.kvm1.run("sdm disk create mail-data --domain data --size 1G")
    site.kvm1.run(f'sdm vm define - <<<"{WRITING_VM}"')
    site.hosts["nas"].run("fallocate --length 20G /export/data/filler 2>&1 | grep 'No space left'")
    site.kvm1.run("sdm vm start mail")
    site.console.follow("storage-full")
    site.kvm1.run("sdm domain set data --retention 0s")
    site.kvm1.run("sdm vm stop mail --force && sdm vm delete mail --yes")
    site.hosts["nas"].run("rm /export/data/filler")


def prepare_day(site: Site) -> None:
    """Creates the disks that `work_for_a_day` changes."""
    site.kvm1.run("sdm domain set data --retention 7d")
    for disk in ["archive", "draft", "scratch"]:
        site.kvm1.run(f"sdm disk create {disk} --domain data --size 100M")
    site.kvm1.run("sdm disk delete archive --yes")


def work_for_a_day(host: Host) -> None:
    host.run("sdm disk create newer --domain data --size 100M && sdm disk delete scratch --yes")
    host.run("sdm disk rename draft final && sdm gc trash restore archive")
    host.await_success("! sdm disk list -o json | grep -E '\"projection_pending\": *true'")


def remove_day(site: Site) -> None:
    site.kvm1.run("sdm domain set data --retention 0s && sdm gc trash purge scratch --yes")
    for disk in ["archive", "final", "newer"]:
        site.kvm1.run(f"sdm disk delete {disk} --yes")


def lose_cluster(site: Site) -> None:
    """Restores a scheduled backup, which lacks a day of changes."""
    process = site.guest.process()
    prepare_day(site)
    site.console.follow("backups")
    work_for_a_day(site.kvm1)
    site.console.follow("cluster-lost")
    remove_day(site)
    require(site.guest.process() == process, "web has restarted")


def lose_quorum(site: Site) -> None:
    """Loses two members for a while, and then for good. The survivor's backup lacks a day of changes."""

    def stop_members() -> None:
        for name in ["kvm2", "kvm3"]:
            site.hosts[name].run("systemctl stop sdm")
        site.guest.write()

    def lose_members() -> None:
        site.kvm1.run("systemctl stop sdm")
        site.hosts["kvm2"].run("sdm status --wait")
        work_for_a_day(site.hosts["kvm2"])
        stop_members()
        site.kvm1.run("systemctl start sdm")

    site.move_vm("kvm2")
    process = site.guest.process()
    prepare_day(site)
    stop_members()
    site.console.follow("quorum-lost", before={"If the members cannot return": lose_members})
    site.console.follow("cluster-lost", skip="Get the newest backup")
    remove_day(site)
    require(site.guest.process() == process, "web has restarted")


def run_on_nfs(site: Site) -> None:
    for page in ["cluster", "nfs", "ha-vm"]:
        site.console.follow(page)
    site.guest.write()
    lose_cluster(site)
    restore_vm(site)
    for procedure in [fill_storage, lose_quorum, define_second_vm, maintain_host, lose_host]:
        site.guest.write()
        procedure(site)


def run_on_san(site: Site) -> None:
    for page in ["cluster", "san", "ha-vm"]:
        site.console.follow(page)
    define_second_vm(site)
    lose_host(site, has_power_switch=False)
    site.hosts["kvm3"].run("! journalctl --boot | grep lvm-activate")
    site.hosts["kvm3"].run("lsblk --output TYPE,FSTYPE | grep '^mpath *LVM2_member'")
    process = site.guest.process()
    site.hosts["nas"].run("bash /share/site-host new-array")
    site.console.follow("array-replaced")
    require(site.guest.process() == process, "web has restarted")
    site.guest.write()
    lose_cluster(site)


def run_upgrade(site: Site, package: Path, former_checkout: Path) -> None:
    """Sets up the former release by its own pages, because its steps and its output differ."""
    site.console.checkout = former_checkout
    site.console.follow("cluster")
    site.console.follow("nfs")
    site.console.checkout = REPOSITORY
    site.kvm1.run("sdm disk import web.qcow2 --name web-root --domain data && sdm vm define web.xml")
    site.kvm1.run("sdm vm start web")
    site.guest.write()
    process = site.guest.process()
    former_level = site.kvm1.run("sdm status | grep -o 'feature level [0-9]*$'")
    site.copy_package(package)
    site.console.follow("upgrade")
    wait_until("the feature level rises", lambda: former_level not in site.kvm1.run("sdm status"))
    require(site.guest.process() == process, "web has restarted")


def main() -> None:
    site = Site(Path(sys.argv[1]))
    match sys.argv[2:]:
        case ["nfs", package]:
            site.boot(Path(package))
            run_on_nfs(site)
        case ["san", package]:
            site.boot(Path(package))
            run_on_san(site)
        case ["upgrade", package, former_package, former_checkout]:
            site.boot(Path(former_package))
            run_upgrade(site, Path(package), Path(former_checkout))
        case _:
            sys.exit("the scenarios are: nfs FILE.deb, san FILE.deb, and upgrade FILE.deb FORMER.deb FORMER_CHECKOUT")
    site.guest.verify()
    require(not site.console.mismatches, "\n".join(site.console.mismatches))


if __name__ == "__main__":
    main()
