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
	$2 | grep 'Shardd is upgraded'
	[ "$(unit MainPID) $(unit UnitFileState)" = "$pid enabled" ]
	systemctl restart shardd
	shardctl health --wait 2m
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
