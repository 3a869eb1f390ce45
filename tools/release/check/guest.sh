# Runs one check as root of a throw-away Debian that host.sh has booted.
. /check/lib.sh
trap '[ -f /passed ] || journalctl --no-pager --lines 10 --unit shardd' EXIT

check_tar() {
	local user=(setpriv --reuid ada --regid ada --clear-groups --reset-env) page
	useradd --create-home ada
	cd ~ada
	"${user[@]}" tar -xzf "/release/shardd-$VERSION-linux-amd64.tar.gz"
	cd "shardd-$VERSION-linux-amd64"
	"${user[@]}" ./shardd start --data-dir data &
	first_use "${user[@]}" ./shardctl
	stop $!

	install shardd shardctl /usr/local/bin
	mkdir -p /usr/local/share/man/man1
	cp man/man1/* /usr/local/share/man/man1
	for page in man/man1/*; do
		man --warnings "$(basename "$page" .1.gz)" 2>>warnings | grep SYNOPSIS
	done
	diff /dev/null warnings
	bash -n completions/bash/shardctl

	write_old_data old
	chown -R ada: old
	"${user[@]}" shardd start --data-dir old &
	finish_upgrade "${user[@]}" shardctl
	stop $!
	rm /usr/local/bin/shard{d,ctl} /usr/local/share/man/man1/shard{d,ctl}*.1.gz
	find /usr -name 'shardd*' -o -name '*shardctl*' | diff /dev/null -
}

unit() { systemctl show --value --property "$1" shardd; }
restarted() { [ "$(unit NRestarts) $(unit ActiveState)" = "$1 active" ]; }

logged() { journalctl --no-pager --unit shardd | grep -F "$1"; }
# restart is for steps that follow each other faster than systemd's limit on starts allows.
restart() {
	systemctl reset-failed shardd
	systemctl restart shardd
}
add_to_unit() {
	mkdir -p /etc/systemd/system/shardd.service.d
	printf '%s\n' '[Service]' "$@" >>/etc/systemd/system/shardd.service.d/override.conf
	systemctl daemon-reload
}

# procedures follows the manual within the sandbox of the unit. It needs a running node that has the key greeting.
procedures() {
	local settings=/etc/shardd/shardd.yaml
	local admin=(--tls-ca certs/ca.crt --tls-cert certs/client-admin.crt --tls-key certs/client-admin.key)
	cp $settings settings.yaml

	install -d -o shardd -g shardd /mnt/backups
	od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >backup.keys
	install -o shardd -m 600 backup.keys /etc/shardd
	printf '%s\n' 'backup-dir: /mnt/backups' 'backup-key-file: /etc/shardd/backup.keys' >>$settings
	restart
	shardctl health --wait --timeout 2m
	fails_with ReadWritePaths shardctl backup create prod
	add_to_unit ReadWritePaths=/mnt/backups LimitNOFILE=1024
	restart
	shardctl health --wait --timeout 2m
	shardctl backup create prod
	shardctl del greeting
	shardctl backup restore prod
	[ "$(shardctl get --raw greeting)" = hello ]
	shardctl debug zip debug.zip

	systemctl stop shardd
	shardd debug store /var/lib/shardd
	shardd debug salvage /var/lib/shardd rows.jsonl
	find /var/lib/shardd ! -user shardd | diff /dev/null -
	mv /var/lib/shardd /var/lib/shardd-damaged
	restart
	shardctl init
	shardctl import rows.jsonl

	systemctl stop shardd
	mv /var/lib/shardd /mnt/data
	sed -i 's|^data-dir: .*|data-dir: /mnt/data|' $settings
	fails_with 'shardd.service failed' restart
	eventually logged 'be named in ReadWritePaths'
	add_to_unit ReadWritePaths=/mnt/data
	restart
	[ "$(shardctl get --raw greeting --timeout 2m)" = hello ]

	shardctl certs ca --cluster "$(shardctl status | grep -oEm 1 '[0-9a-f]{32}')"
	shardctl certs node 1
	shardctl certs client admin
	install -o shardd -m 600 certs/{ca.crt,node-1.crt,node-1.key} /etc/shardd
	printf 'tls-%s: /etc/shardd/%s\n' ca ca.crt cert node-1.crt key node-1.key >>$settings
	restart
	eventually fails_with 'no access document' shardctl "${admin[@]}" get greeting
	echo 'principals: [{name: admin, grants: [{admin: true}]}]' >access.yaml
	eventually shardctl access apply access.yaml --yes --tls-ca certs/ca.crt --tls-cert certs/node-1.crt --tls-key certs/node-1.key
	eventually shardctl "${admin[@]}" get greeting
	shardctl certs node 1 --renew --ttl 2y
	install -o shardd -m 600 certs/node-1.{crt,key} /etc/shardd
	eventually sh -c "shardctl ${admin[*]} health | grep 'certificate.*$(date -u -d '730 days' +%Y-)'"

	sed -i 's|^backup-dir: .*|backup-dir: /var/tmp|' $settings
	restart
	eventually logged 'systemd deletes backup-dir'

	cp settings.yaml $settings
	rm -r /etc/systemd/system/shardd.service.d /etc/shardd/{backup.keys,ca.crt,node-1.crt,node-1.key}
	systemctl daemon-reload
}

# package INSTALL UPGRADE REMOVE takes a package through its life with these three commands.
package() {
	local pid
	$1 | grep 'Shardd is installed'
	[ "$(unit ActiveState)" = inactive ]
	man shardctl-put | grep SYNOPSIS
	has_shared_files /usr/share/shardd
	systemd-analyze verify shardd.service
	systemd-analyze security --threshold 20 shardd.service | tail -n 1
	shardd config check --config /etc/shardd/shardd.yaml
	systemctl enable --now shardd
	first_use shardctl
	[ "$(stat -c %U "/proc/$(unit MainPID)")" = shardd ]

	systemctl kill --signal KILL --kill-who main shardd
	eventually restarted 1
	systemctl kill --signal ABRT --kill-who main shardd # as the watchdog does
	eventually restarted 2
	[ "$(shardctl get --raw greeting --timeout 2m)" = hello ]
	procedures

	systemctl stop shardd
	[ "$(unit Result)" = success ]
	rm -r /var/lib/shardd
	write_old_data /var/lib/shardd
	chown -R shardd: /var/lib/shardd
	systemctl start shardd
	finish_upgrade shardctl

	# A package that replaces itself runs the scripts of an upgrade, which must leave the node and its settings alone.
	echo 'labels: zone=a' >>/etc/shardd/shardd.yaml
	pid=$(unit MainPID)
	echo 'SHARDD_HTTP="0.0.0.0:7410"' >/etc/default/shardd
	$2 | grep 'REFUSES THE SETTINGS'
	rm /etc/default/shardd
	$2 | grep 'Shardd is upgraded;'
	[ "$(unit MainPID) $(unit UnitFileState)" = "$pid enabled" ]
	systemctl restart shardd
	shardctl health --wait --timeout 2m
	eventually sh -c 'shardctl nodes list | grep zone=a'

	pid=$(unit MainPID)
	$3 | grep 'still in /var/lib/shardd'
	[ ! -d "/proc/$pid" ]
	[ -n "$(ls /var/lib/shardd)" ]
	find /usr /etc/systemd -name '*shardd*' -o -name '*shardctl*' | diff /dev/null -
}

check_deb() {
	package 'apt-get install -y /release/*_amd64.deb' 'dpkg --install /release/*_amd64.deb' 'apt-get purge -y shardd'
	[ ! -e /etc/shardd ]
}

check_rpm() {
	package 'rpm --install /release/*.x86_64.rpm' 'rpm --reinstall /release/*.x86_64.rpm' 'rpm --erase shardd'
	grep -x 'labels: zone=a' /etc/shardd/shardd.yaml.rpmsave
}

"check_$1"
touch /passed
