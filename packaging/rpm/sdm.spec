# packaging/build-rpm lays out the files and defines the macros that start with sdm_.

# The files are already stripped and compressed, and must stay equal to those of the Debian package.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: sdm
Version: %{sdm_version}
Release: 1.el9
Summary: Coordinator for virtual machine disks on shared storage
License: Apache-2.0
Packager: %{sdm_maintainer}
Requires: systemd
Requires(post): systemd
Requires(preun): systemd
Requires(postun): coreutils
Requires(posttrans): coreutils
Recommends: lvm2, e2fsprogs
Suggests: libguestfs, libvirt-daemon-kvm, libxml2, pacemaker, qemu-img, sanlock

%description
sdm (Storage Domain Manager) creates, copies, moves and snapshots raw and
qcow2 disks in storage domains on local file systems, NFS or shared LUNs. A
Raft cluster of members replicates the catalog, the locks and the
transactions, and workers on the hosts move the data.

This package contains the member, the worker, the command line tool, a hook
for libvirt, agents for Pacemaker, the service that maps block volumes for
virtual machines, a firewalld service and an SELinux module. Installing it
starts no service.

%install
cp -al "%{sdm_work}/files/." "%{buildroot}"

%post -f %{_sourcedir}/post

%posttrans -f %{_sourcedir}/posttrans

%preun -f %{_sourcedir}/preun

%postun -f %{_sourcedir}/postun

%files -f %{sdm_work}/list

%changelog
* %{sdm_date} %{sdm_maintainer} - %{version}-%{release}
- Build of commit %{sdm_commit}. NEWS.gz lists the changes.
