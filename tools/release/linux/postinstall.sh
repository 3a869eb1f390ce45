#!/bin/sh
# Runs after an installation or upgrade. It neither starts nor restarts the node: a new node must be configured first,
# and restarting many machines at once would stop the cluster.
set -e

# dpkg passes "configure" and, on an upgrade, the previous version. rpm passes the number of installed versions.
first=yes
if [ "$1" = configure ] && [ -n "$2" ] || [ "$1" -gt 1 ] 2>/dev/null; then
	first=no
fi

if ! getent passwd shardd >/dev/null; then
	if command -v systemd-sysusers >/dev/null; then
		systemd-sysusers /usr/lib/sysusers.d/shardd.conf
	else
		useradd --system --user-group --no-create-home --home-dir /var/lib/shardd --shell /usr/sbin/nologin shardd
	fi
fi

if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
fi

# check_settings has the new release check the settings, as the unit's user and with the unit's variables.
check_settings() (
	if [ -r /etc/default/shardd ]; then
		while IFS='= ' read -r name value || [ -n "$name" ]; do # systemd's format is not quite that of a shell
			case $name in
			"" | *[!A-Z0-9_]*) ;;
			*)
				value=${value#[\"\']}
				export "$name=${value%[\"\']}"
				;;
			esac
		done </etc/default/shardd
	fi
	chroot --userspec=shardd / /usr/bin/shardd config check --config /etc/shardd/shardd.yaml
)

if [ "$first" = yes ]; then
	cat <<-END
	Shardd is installed. Look at /etc/shardd/shardd.yaml, then start the node:
	  systemctl enable --now shardd
	and, once for a new cluster, make it:
	  shardctl init
	END
elif check_settings; then
	cat <<-END
	Shardd is upgraded; a running node still has the old release. Follow "Upgrade steps" in the changelog first.
	Then, on one node after the other:
	  systemctl restart shardd && shardctl health --wait --timeout 1m
	END
else
	cat <<-END
	Shardd is upgraded, but the new release REFUSES THE SETTINGS, for the reason above. A running node still has the old release.
	After its next stop, crash or reboot, it would not serve. Fix that now, until this command passes:
	  sudo -u shardd shardd config check --config /etc/shardd/shardd.yaml
	END
fi
