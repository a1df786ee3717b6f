# shellcheck shell=bash
# Shared by the lab's scripts.

# Prints the mirror from which this machine's apt gets Debian 12.
debian_mirror() {
  local mirror
  # shellcheck disable=SC2016 # apt expands it.
  mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Release: bookworm' 'Component: main' | sed -n 1p)
  [ -n "$mirror" ] || { echo "this machine's apt has no source for bookworm main" >&2; return 1; }
  echo "$mirror"
}

# Unpacks packages, and the dependencies that this machine lacks, into a directory with a merged /usr.
unpack() {
  local into=$1 debs=$1.debs names deb top
  shift
  # Nothing in the lab uses an initramfs of Debian's or an init system.
  names=$(apt-get --simulate install --reinstall --no-install-recommends "$@" |
    awk '$1 == "Inst" && $2 !~ /initramfs|klibc|systemd|udev/ { print $2 }')
  rm -rf "$into" "$debs"
  mkdir -p "$into/usr" "$debs"
  (cd "$debs" && xargs apt-get -qq -o APT::Sandbox::User=root download <<<"$names")
  for top in bin sbin lib; do mkdir "$into/usr/$top" && ln -s "usr/$top" "$into/$top"; done
  for deb in "$debs"/*.deb; do
    dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$into" \
      --exclude='*/kernel/sound' --exclude='*/kernel/drivers/'{gpu,media,net/ethernet,net/wireless,usb}
  done
  rm -r "$debs"
}
