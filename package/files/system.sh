# shellcheck shell=sh
# Shared by the Debian package's scripts and the tarball's install.sh.

has_systemd() { [ -d /run/systemd/system ]; }

reload_units() {
  if has_systemd; then systemctl daemon-reload; fi
}

# Nothing is started or restarted: a node may have to join a cluster rather than found one, and
# the operator chooses when a mount gets the new version.
set_up() {
  getent group pando >/dev/null || groupadd --system pando
  getent passwd pando >/dev/null ||
    useradd --system --gid pando --home-dir /var/lib/pando --shell /usr/sbin/nologin pando
  [ -e /var/lib/pando ] || install -d -o pando -g pando -m 700 /var/lib/pando /var/lib/pando/objects
  reload_units
}

# Mounts first: they need the server to store what has been written.
stop_units() {
  if has_systemd; then
    systemctl stop 'pando-mount@*.service' 'pando-s3.servic[e]'
    systemctl stop 'pando-server.servic[e]' # as a pattern, it may match nothing
  fi
}

disable_units() {
  rm -f /etc/systemd/system/*.wants/pando-server.service \
    /etc/systemd/system/*.wants/pando-s3.service \
    /etc/systemd/system/*.wants/pando-mount@*.service
}
