# Runs one check, in the namespaces and the empty directory that run.sh has made for it.
. "$HERE/lib.sh"
ip link set lo up

check_files() {
	(cd "$RELEASE_DIR" && sha256sum --check SHA256SUMS)
	local target kind name
	while read -r target kind; do
		tar -xzf "$RELEASE_DIR/shardd-$VERSION-$target.tar.gz"
		has_shared_files "shardd-$VERSION-$target"
		for name in shardd shardctl; do
			file -b "shardd-$VERSION-$target/$name" | grep -E "$kind"
			go version -m "shardd-$VERSION-$target/$name" | grep -P "^\tmod\t.*\tv$VERSION\t"
			go version -m "shardd-$VERSION-$target/$name" | grep -P '^\tbuild\t-pgo=.*release.pgo'
		done
	done <<-END
		linux-amd64 ELF.*x86-64.*statically
		linux-arm64 ELF.*aarch64.*statically
		darwin-amd64 Mach-O.*x86_64
		darwin-arm64 Mach-O.*arm64
	END
}

# boot CHECK starts systemd in a copy of the Debian root, and has it run guest.sh.
boot() {
	cp -a "$WORK_DIR/debian" root
	cat >root/etc/systemd/system/check.service <<-END
		[Unit]
		Wants=dbus.service
		After=dbus.service
		SuccessAction=exit
		FailureAction=exit
		[Service]
		Environment=VERSION=$VERSION OLD=/old LANG=C.UTF-8
		WorkingDirectory=/srv
		ExecStart=/bin/bash /check/guest.sh $1
		StandardOutput=file:/check.log
	END
	mount -t tmpfs tmpfs /run # nspawn keeps its locks there
	systemd-nspawn --quiet --directory root --machine shardd-check --register=no --keep-unit --private-network --link-journal=no \
		--bind-ro "$RELEASE_DIR:/release" --bind-ro "$OLD:/old" --bind-ro "$HERE:/check" --boot systemd.unit=check.service || true
	cat root/check.log
	[ -f root/passed ]
}
check_tar() { boot tar; }
check_deb() { boot deb; }
check_rpm() { boot rpm; }

check_arm64() {
	tar -xzf "$RELEASE_DIR/shardd-$VERSION-linux-arm64.tar.gz" --strip-components 1
	qemu-aarch64 ./shardd start --data-dir new &
	first_use qemu-aarch64 ./shardctl
	stop $!
	write_old_data old
	qemu-aarch64 ./shardd start --data-dir old &
	finish_upgrade qemu-aarch64 ./shardctl
	stop $!
}

# Chroot isolation needs no container engine, and still applies the user and the environment of the image.
check_image() {
	export BUILDAH_ISOLATION=chroot
	mount -t tmpfs tmpfs /run
	local buildah=(buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver vfs) entrypoint
	mkdir context
	tar -xzf "$RELEASE_DIR/shardd-$VERSION-image.tar.gz" -C context
	"${buildah[@]}" build --pull-never --tag "shardd:$VERSION" context
	"${buildah[@]}" from --pull-never --name node "shardd:$VERSION"
	"${buildah[@]}" from --pull-never --name client "shardd:$VERSION"
	entrypoint=$("${buildah[@]}" inspect --format '{{range .OCIv1.Config.Entrypoint}}{{.}} {{end}}{{range .OCIv1.Config.Cmd}}{{.}} {{end}}' node)
	stop_container() {
		kill "$(pgrep --uid 65532 --exact shardd)" # this PID namespace has no other
		wait $!
	}

	fails_with 'tls-mode: off' "${buildah[@]}" run node $entrypoint
	"${buildah[@]}" run --env SHARDD_TLS_MODE=off node $entrypoint &
	first_use "${buildah[@]}" run client shardctl
	"${buildah[@]}" run client shardctl debug zip /tmp/report.zip
	stop_container

	write_old_data old
	chown -R 65532:65532 old
	# At /data, buildah would mount the volume of the image in place of this one.
	"${buildah[@]}" run --env SHARDD_TLS_MODE=off --volume "$PWD/old:/old" node $entrypoint --data-dir /old &
	finish_upgrade "${buildah[@]}" run client shardctl
	stop_container

	"${buildah[@]}" rm node client
	"${buildah[@]}" rmi "shardd:$VERSION"
}

check_compose() {
	tar -xzf "$RELEASE_DIR/shardd-$VERSION-image.tar.gz" compose.yaml Dockerfile
	[ "$(docker-compose config --images | sort -u)" = "shardd:$VERSION" ]
}

# A real API server validates more than a schema does: immutable fields and the "restricted" pod security standard. No pod runs.
start_apiserver() {
	kubectl=(kubectl --kubeconfig /dev/null --cache-dir cache --server https://127.0.0.1:6443
		--certificate-authority certs/apiserver.crt --token check --warnings-as-errors)
	hash etcd kube-apiserver kubectl
	openssl genrsa -out accounts.key 2048
	echo check,check,1,system:masters >tokens.csv
	etcd --unsafe-no-fsync --log-level error &
	kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --bind-address 127.0.0.1 --advertise-address 127.0.0.1 \
		--endpoint-reconciler-type none --token-auth-file tokens.csv --service-account-issuer check \
		--service-account-key-file accounts.key --service-account-signing-key-file accounts.key &
	eventually "${kubectl[@]}" get --raw /readyz
	eventually "${kubectl[@]}" label namespace default pod-security.kubernetes.io/warn=restricted
}

# accept_manifest writes the plain manifests to accepted.yaml, without the lines that ask for consent.
accept_manifest() {
	sed '/^  annotations.*Without TLS/d' "$RELEASE_DIR/shardd-$VERSION-kubernetes.yaml" >accepted.yaml
}

check_kubernetes() {
	local manifest=accepted.yaml
	start_apiserver
	fails_with 'To accept that' "${kubectl[@]}" apply -f "$RELEASE_DIR/shardd-$VERSION-kubernetes.yaml"
	[ -z "$("${kubectl[@]}" get statefulsets,jobs -o name)" ]
	accept_manifest
	"${kubectl[@]}" apply --validate=strict -f "$manifest"

	# No controller runs here that would delete the finished job.
	"${kubectl[@]}" get job shardd-init -o 'jsonpath={.spec.ttlSecondsAfterFinished}' | grep .
	"${kubectl[@]}" delete job shardd-init
	sed "s/image: shardd:$VERSION/image: shardd:next/" "$manifest" | "${kubectl[@]}" apply -f - | grep 'statefulset.* configured'
	"${kubectl[@]}" delete -f "$manifest"
}

# The chart takes over from the plain manifests, and is then upgraded while its job still exists.
check_helm() {
	local chart=$RELEASE_DIR/shardd-$VERSION-chart.tgz
	local helm=(env HOME="$PWD" helm --kubeconfig /dev/null --kube-apiserver https://127.0.0.1:6443 --kube-ca-file certs/apiserver.crt
		--kube-token check)
	local features=(--set tls.secret=nodes,tls.adminSecret=admin,etcd.enabled=true,spread.zoneLabel=true
		--set backup.url=prod,backup.claim=shared,backup.keySecret=keys,backup.incremental=true
		--set networkPolicy.enabled=true,serviceAccount.create=true,commonLabels.team=storage,image.pullPolicy=Always)
	hash helm
	start_apiserver
	"${helm[@]}" template other "$chart" "${features[@]}" | "${kubectl[@]}" apply --validate=strict --dry-run=server -f -

	fails_with settings.tls-mode=off "${helm[@]}" template other "$chart"

	accept_manifest
	"${kubectl[@]}" apply -f accepted.yaml
	"${kubectl[@]}" delete job shardd-init
	"${helm[@]}" install shardd "$chart" --set etcd.enabled=true,settings.tls-mode=off --take-ownership --server-side=false
	"${kubectl[@]}" get statefulset shardd -o yaml | grep "image: shardd:$VERSION"
	"${helm[@]}" upgrade shardd "$chart" "${features[@]}" --set image.tag=next,replicas=5
	[ "$("${kubectl[@]}" get jobs -o name)" = job.batch/shardd-init-2 ]
	"${helm[@]}" uninstall shardd
	[ -z "$("${kubectl[@]}" get statefulsets,jobs -o name)" ]
}

# The last commit is served as the release by a module proxy in a directory. The module cache is a private one, since the real one
# would keep this stand-in for the version for ever.
check_module() {
	local module=github.com/shardd/shardd nested downloads compiler
	local at=$PWD/proxy/$module/@v
	mkdir -p "$at"
	echo "v$VERSION" >"$at/list"
	echo "{\"Version\": \"v$VERSION\"}" >"$at/v$VERSION.info"
	git -C "$REPO" show HEAD:go.mod >"$at/v$VERSION.mod"
	mapfile -t nested < <(git -C "$REPO" ls-files '*/go.mod' | sed 's|^|:!|; s|/go.mod$||')
	git -C "$REPO" archive --prefix "$module@v$VERSION/" -o "$at/v$VERSION.zip" HEAD . "${nested[@]}"
	downloads=$(go env GOMODCACHE)/cache/download
	compiler=$(go env GOROOT)/bin/go # without the checksum database, Go would refuse to fetch it into the private cache
	GOPROXY=file://$PWD/proxy,file://$downloads GOSUMDB=off GOMODCACHE=$PWD/modules GOBIN=$PWD CGO_ENABLED=0 GOFLAGS=-trimpath \
		GOTOOLCHAIN=local "$compiler" install "$module/cmd/...@v$VERSION"
	./shardd start --data-dir data &
	first_use ./shardctl
	stop $!
}

"check_$1"
