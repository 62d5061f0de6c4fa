# What `make test-all` needs besides Go: Debian package names; commands and files to look for.
PACKAGES := openssl groff-base mmdebstrap openssh-client python3 curl jq gcc libc6-dev pkg-config libpcsclite-dev pcscd vsmartcard-vpcd opensc opensc-pkcs11 openpace iproute2 iptables procps util-linux softhsm2 libnss3-tools age systemd systemd-container swtpm tpm2-tools git libwrap0 p11-kit-modules libp11-kit-dev gnutls-bin easy-rsa libengine-pkcs11-openssl python3-hvac lintian skopeo chromium apache2-bin ldnsutils libluajit-5.1-2 libsodium23 libsqlite3-0
PACKAGES += osslsigncode sbsigntool systemd-boot-efi rauc squashfs-tools default-jdk-headless gpg gpg-agent
PACKAGES += gnupg-pkcs11-scd mkdocs mkdocs-material python3-markdown-it strace
# Of these only the programs are taken: to install them would start servers.
PROMETHEUS := prometheus usr/bin/prometheus usr/bin/promtool
SSHD       := openssh-server usr/sbin/sshd
NGINX      := nginx usr/sbin/nginx
POWERDNS   := pdns-server usr/sbin/pdns_server usr/bin/pdnsutil
COMMANDS := openssl groff mmdebstrap ssh ssh-add ssh-keygen sshd git python3 curl jq gcc pkg-config opensc-tool pkcs11-tool sc-hsm-tool cvc-create ip iptables pgrep unshare nsenter softhsm2-util certutil age systemd-creds systemd-analyze systemd-nspawn swtpm tpm2_pcrextend promtool prometheus nginx apache2 p11tool certtool lintian skopeo chromium pdns_server pdnsutil drill ldns-verify-zone
COMMANDS += osslsigncode sbsign sbverify rauc mksquashfs jar jarsigner keytool gpg gpg-agent gnupg-pkcs11-scd mkdocs strace
FILES    := /usr/sbin/pcscd /usr/include/PCSC/winscard.h /usr/lib/pcsc/drivers/serial/libifdvpcd.so /usr/lib/softhsm/libsofthsm2.so /usr/lib/*/pkcs11/p11-kit-client.so /usr/lib/*/engines-3/pkcs11.so /usr/include/p11-kit-1/p11-kit/pkcs11.h /usr/lib/python3/dist-packages/hvac/__init__.py /usr/lib/*/pdns/libbindbackend.so /usr/share/easy-rsa/easyrsa
FILES    += /usr/lib/systemd/boot/efi/linux*.efi.stub /usr/share/mkdocs/themes/material /usr/lib/python3/dist-packages/markdown_it

# Each fuzz target runs this long in `make fuzz`, or so often: 1000x.
FUZZTIME ?= 5s

STATICCHECK := honnef.co/go/tools/cmd/staticcheck@v0.8.2
GOVULNCHECK := golang.org/x/vuln/cmd/govulncheck@v1.11.0

# Our own programs are built and tested with the module versions of this file. go.mod requires the oldest versions
# that work, for programs that embed nodes: `make oldest` tests those.
NEWEST := -modfile=$(CURDIR)/dev/newest/newest.mod

# go test, with a record of each test's result and time. Tests that wait leave room for others.
RECORD  := $(CURDIR)/bin/tests.jsonl
TESTRUN := go run ./dev/testrun -record $(RECORD)
GOTEST  := -vet=off -p=3 -parallel=4 -timeout=40m
# The tier of the tests that follow the first: see dev/testtier.
TIER    ?= all
ALL     := KEYCUSTODIAN_TESTS=$(TIER)
SIDE_BY_SIDE := $(MAKE) --no-print-directory --output-sync=target

# Without paths, checkouts in different folders share compiled packages. Without debug data, they compile sooner.
# The programs that tests build get these flags too, so a test that builds another module must pass -modfile= itself.
SHARED := $(filter-out -modfile=%,$(shell go env GOFLAGS)) -trimpath -gcflags=all=-dwarf=false
# Without inlining, our own packages compile in about half the time. The rig's programs, and the tests of erased secrets,
# are optimised like a release.
NO_INLINING := "-gcflags=github.com/keycustodian/...=-dwarf=false -l"
TESTING := demo generate test plain-rest hardware faults check race race-all hosted hosted-all
TESTING += chaos simulate simulate-seeded stalls mutants site
$(TESTING): export GOFLAGS := $(SHARED) $(NO_INLINING) $(NEWEST)
oldest modules etcdraft: export GOFLAGS := $(SHARED) $(NO_INLINING)
rig: export GOFLAGS := $(SHARED) $(NEWEST)
# The compiler, the linker and the nodes under test are faster if they collect garbage less often.
demo generate test hardware faults hosted oldest stalls: export GOGC ?= 400

.PHONY: help demo stalls build build-hardware packages packages-check deps test test-all test-rest plain plain-rest hardware faults modules etcdraft slowest
.PHONY: generate oldest
.PHONY: check race race-all hosted hosted-all fuzz release-check clients openbao-ca mutants model simulate simulate-seeded chaos performance released
.PHONY: site vuln rig rig-up rig-restore rig-down rig-test rig-soak rig-speed

# `make help` prints these groups, with the description that follows each target. Add a new target to one of them.
HELP_COMMON  := build demo test generate test-all check site help
HELP_RELEASE := build-hardware packages packages-check vuln release-check released
HELP_TESTS   := deps plain hardware faults modules etcdraft oldest race hosted slowest
HELP_LONG    := race-all hosted-all clients openbao-ca fuzz chaos simulate simulate-seeded stalls model mutants performance
HELP_RIG     := rig-up rig-down rig-restore rig-test rig-soak rig-speed rig

help: ## List the targets.
	@awk -F ':.*## ' ' \
		function describe(target,    line, words, word, i) { \
			line = sprintf("  %-16s", target); words = split(description[target], word, " "); \
			for (i = 1; i <= words; i++) { \
				if (length(line) + 1 + length(word[i]) > 80) { print line; line = sprintf("%18s", "") } \
				line = line " " word[i] \
			} \
			print line \
		} \
		function group(title, list,    count, targets, i) { \
			print title ":"; count = split(list, targets, " "); \
			for (i = 1; i <= count; i++) describe(targets[i]) \
		} \
		/^[a-z-]+:.*## / { description[$$1] = $$2 } \
		END { \
			group("Common targets", "$(HELP_COMMON)"); \
			group("\nBuilding and releasing", "$(HELP_RELEASE)"); \
			group("\nParts of the test suite (see TESTING.md)", "$(HELP_TESTS)"); \
			group("\nLong tests and benchmarks", "$(HELP_LONG)"); \
			group("\nThe rig: five nodes in containers (see docker/README.md)", "$(HELP_RIG)"); \
		}' $(MAKEFILE_LIST)

demo: ## Start three nodes, destroy one and restore it.
	go run ./cmd/nodectl demo

# With runtimesecret, the runtime erases secrets from the heap.
build: ## Build bin/nodectl and bin/age-plugin-keycustodian.
	GOEXPERIMENT=runtimesecret go build $(NEWEST) -trimpath -o bin/ ./cmd/nodectl ./cmd/age-plugin-keycustodian

build-hardware: ## Build bin/nodectl with the hardware drivers. Requires gcc, pkg-config and libpcsclite-dev.
	GOEXPERIMENT=runtimesecret go build $(NEWEST) -trimpath -tags pkcs11 -o bin/nodectl ./cmd/nodectl

packages: ## Build deb and rpm packages, container images and archives in bin/packages. Requires gcc, pkg-config and libpcsclite-dev, and a cross compiler for the other architecture's drivers.
	cd packaging && go run . -out $(CURDIR)/bin/packages

# `make test-all` also runs lintian, but only on packages that contain stand-ins for the programs.
packages-check: deps packages ## Build the packages, check the debs with lintian, and run the cross-compiled one under QEMU. Requires root, the cross compiler and qemu-user-static.
	lintian --no-cfg --fail-on error,warning bin/packages/*.deb
	packaging/emulation_test.sh bin/packages

site: ## Build the manual as a website in bin/site, and check its links and code blocks. Requires mkdocs, mkdocs-material and python3-markdown-it.
	rm -rf bin/.site-pages
	go test -vet=off ./cmd/nodectl ./node/api -run '^TestReferenceOf(Commands|Routes)$$' -update
	PYTHONDONTWRITEBYTECODE=1 mkdocs build -f dev/site/mkdocs.yml

# With empty caches, the modules are downloaded while the standard library is compiled.
test: ## Run the tests that require only Go (takes minutes).
	@rm -f $(RECORD)
	@go build net/http testing & go list -test -deps ./... >/dev/null; status=$$?; wait; exit $$status
	$(TESTRUN) -- $(GOTEST) ./...

generate: ## Rewrite the generated files.
	dev/generate.sh

test-all: deps test ## Run the fast and the slow tests, including those with other programs and emulated hardware. Requires root, and installs missing Debian packages.
	@$(MAKE) --no-print-directory test-rest

# What `make test` has left. The first part runs alone, because overloaded nodes miss their heartbeats.
# The output of each other part comes when it has ended.
test-rest: plain-rest
	@$(SIDE_BY_SIDE) -j2 faults hardware modules

plain: test plain-rest ## Run the fast and the slow tests that need no build tag.

# The tests with real processes run first. They keep two cores busy, and need more processor time beside other clusters.
# The tests of fsm and the model use the cores that the first, sequential ones leave idle.
plain-rest: deps
	$(ALL) $(TESTRUN) -rest -- $(GOTEST) ./cmd/nodectl/e2e ./fsm ./dev/model
	$(ALL) $(TESTRUN) -rest -- $(GOTEST) $$(go list ./... | grep -v '/e2e$$')

hardware: deps ## Test with emulated cards, SoftHSM2 and NSS. Requires root.
	$(ALL) $(TESTRUN) -tagged -- $(GOTEST) -tags=pkcs11 ./...
	$(ALL) $(TESTRUN) -mode pkcs11 -- $(GOTEST) -tags=pkcs11 ./hsm/drivers

faults: deps ## Test with nodes that crash, lose writes or send false data. Requires root.
	$(ALL) $(TESTRUN) -tagged -- $(GOTEST) -tags=faults ./...

# By default the packages that embedding programs start with, and those that call Raft, memberlist or bbolt.
oldest: OLDEST = ./node ./node/raftfsm ./node/envelope ./node/internal/replog ./node/internal/hostlog
oldest: OLDEST += ./node/internal/integration/members ./transport ./cmd/sealedkv
oldest: ## Build everything with the oldest module versions, which go.mod requires. Run the fast tests of the packages in OLDEST.
	go build ./...
	$(TESTRUN) -mode oldest -- $(GOTEST) $(OLDEST)

slowest: ## List the 20 slowest tests since `make test` last started.
	@$(TESTRUN) -slowest 20

race: deps ## Run selected tests under the race detector.
	$(ALL) $(TESTRUN) -mode race -list dev/testrun/race.txt -- $(GOTEST) -race -short

# Not the tests of the source tree, which run nothing of the product, nor the model, in which nothing is concurrent.
race-all: deps ## Run all tests of the product under the race detector.
	$(ALL) $(TESTRUN) -mode race -- $(GOTEST) -timeout=60m -race -short $$(go list ./... | grep -vE '/dev/(model|mutant|repotest)$$')

hosted: deps ## Run selected cluster tests with nodes that are embedded in a host program.
	$(ALL) KEYCUSTODIAN_TEST_HOSTED=1 $(TESTRUN) -mode hosted -list dev/testrun/hosted.txt -- $(GOTEST) -short

# Not the simulation, which draws for each run whether it has a host.
hosted-all: deps ## Run all cluster tests with nodes that are embedded in a host program.
	$(ALL) KEYCUSTODIAN_TEST_HOSTED=1 $(TESTRUN) -mode hosted -- $(GOTEST) $$(go list ./node ./node/internal/... | grep -v '/simulation$$')

release-check: ## Run the full test suite for a release (takes hours). See RELEASING.md.
	for target in test-all check 'oldest OLDEST=./...' hosted-all race-all fuzz rig chaos simulate simulate-seeded stalls model mutants clients packages-check; do $(MAKE) $$target || exit 1; done
	KEYCUSTODIAN_TESTS=release go test $(NEWEST) -trimpath $(GOTEST) -run '^TestReleasedDatabasesOpen$$' ./cmd/sealedkv

# Programs of others that use a cluster by nodectl agent, and are in no package of Debian's.
# OpenDNSSEC's is taken out of its package, which would set up a user for the services.
SOPS   := github.com/getsops/sops/v3/cmd/sops@v3.13.3
COSIGN := github.com/sigstore/cosign/v3/cmd/cosign@v3.1.1
STEP   := github.com/smallstep/certificates/cmd/step-ca@v0.30.2
# hvac's tests and OpenSC's p11test need these. clients/suites_test.go downloads the suites themselves.
SUITE_PACKAGES := libcmocka-dev libssl-dev python3-packaging python3-parameterized python3-pyhcl python3-requests
clients: ## Test with third-party clients such as sops and cosign. Set KEYCUSTODIAN_OPENBAO to the path of bao.
	mkdir -p bin/clients
	for program in $(SOPS) $(COSIGN) $(STEP); do GOBIN=$(CURDIR)/bin/clients go install $$program || exit 1; done
	[ -e bin/clients/ods-hsmutil ] || { \
		apt-get -o DPkg::Lock::Timeout=300 update -qq && apt-get -o DPkg::Lock::Timeout=300 install -y -qq libldns3 libxml2 && \
		there=$$(mktemp -d) && trap 'rm -rf "$$there"' EXIT && ( cd "$$there" && \
			apt-get -o APT::Sandbox::User=root download -qq libhsm-bin && dpkg-deb -x libhsm-bin_*.deb . ) && \
		install "$$there/usr/bin/ods-hsmutil" bin/clients/; }
	dpkg -s $(SUITE_PACKAGES) >/dev/null 2>&1 || { \
		apt-get -o DPkg::Lock::Timeout=300 update -qq && apt-get -o DPkg::Lock::Timeout=300 install -y -qq $(SUITE_PACKAGES); }
	$(ALL) KEYCUSTODIAN_CLIENTS=1 PATH=$(CURDIR)/bin/clients:$$PATH go test -vet=off -run '^TestAgent$$' ./cmd/nodectl/e2e
	for module in clients clients/kubernetes; do \
		( cd $$module && go mod tidy -diff && go vet ./... && PATH=$(CURDIR)/bin/clients:$$PATH go test -vet=off -timeout 30m ./... ) || exit 1; \
	done
	KEYCUSTODIAN_TESTS=release go test -vet=off -run '^TestOpenBao$$' ./node/transit
	$(MAKE) openbao-ca

# Without -v, go test would not report that the test was skipped, or why.
openbao-ca: ## Test the recipe for OpenBao's CA. Set KEYCUSTODIAN_OPENBAO to the path of a bao that has external keys.
	KEYCUSTODIAN_TESTS=release go test -vet=off -v -count=1 -timeout 30m -run '^TestOpenBaoCAPage$$' ./cmd/nodectl/e2e

etcdraft: ## Test node/etcdraft with the oldest and the newest supported version of etcd's raft.
	cd node/etcdraft && export $(ALL) && go test -vet=off ./... && go test -vet=off -modfile newest.mod .

deps: ## Install the Debian packages that the tests require. Without root or apt-get, list what is missing.
	@missing=""; for c in $(COMMANDS); do command -v $$c >/dev/null || missing="$$missing $$c"; done; \
	for f in $(FILES); do [ -e $$f ] || missing="$$missing $$f"; done; \
	[ -z "$$missing" ] && exit 0; \
	if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
		apt-get -o DPkg::Lock::Timeout=300 update -qq && \
		apt-get -o DPkg::Lock::Timeout=300 install -y -qq $(PACKAGES) && \
		unpack() { there=$$(mktemp -d) && trap 'rm -rf "$$there"' EXIT && cd "$$there" && \
			apt-get -o APT::Sandbox::User=root download -qq $$1 && dpkg-deb -x $${1}_*.deb .; } && \
		take() { command -v $$(basename $$2) >/dev/null || ( unpack $$1 && shift && install "$$@" /usr/local/bin/ ); } && \
		{ [ -e /usr/lib/*/pdns/libbindbackend.so ] || ( unpack pdns-backend-bind && cp --parents usr/lib/*/pdns/*.so / ); } && \
		take $(PROMETHEUS) && take $(SSHD) && take $(NGINX) && take $(POWERDNS); \
	else echo "missing test dependencies:$$missing (Debian packages: $(PACKAGES), and the programs of $(firstword $(PROMETHEUS)), $(firstword $(SSHD)), $(firstword $(NGINX)), $(firstword $(POWERDNS)) and pdns-backend-bind)" >&2; exit 1; fi

# The packages that are also checked in a build that erases secrets from the heap. The others would
# compile every node for that, or know no secret.
ERASING := ./internal/secret ./node/client/callerkey ./internal/keys/privatekey ./internal/keys/passwordparts ./internal/auditsink

# With all tags at once, every file is seen in one of two builds. The second has only the packages with such files.
TAGS   := faults,rig,pkcs11
TAGGED  = $$(grep -rlE --include='*.go' '^//go:build .*(faults|rig|pkcs11)' cmd dev hsm internal node | sed 's|^|./|; s|/[^/]*$$||' | sort -u)

# staticcheck fails with -modfile. An overlay selects the same versions, so it can reuse the packages of the tests.
NEWEST_OVERLAY := $(CURDIR)/bin/newest.json

check: deps ## Run gofmt, go vet and staticcheck. Installs the same Debian packages as test-all.
	@unformatted=$$(gofmt -l .); [ -z "$$unformatted" ] || { echo "gofmt: $$unformatted" >&2; exit 1; }
	go vet ./...
	go vet -tags $(TAGS) $(TAGGED)
	GOFLAGS='$(SHARED)' GOBIN=$(CURDIR)/bin go install $(STATICCHECK)
	echo '{"Replace": {"go.mod": "dev/newest/newest.mod", "go.sum": "dev/newest/newest.sum"}}' >$(NEWEST_OVERLAY)
	GOFLAGS='$(SHARED) $(NO_INLINING) -overlay=$(NEWEST_OVERLAY)' bin/staticcheck ./...
	GOFLAGS='$(SHARED) $(NO_INLINING) -overlay=$(NEWEST_OVERLAY)' bin/staticcheck -tags $(TAGS) $(TAGGED)
	cd node/etcdraft && export GOFLAGS='$(SHARED) $(NO_INLINING)' && \
		go vet ./... && go mod tidy -diff && go mod tidy -diff -modfile newest.mod && ../../bin/staticcheck ./...
	GOFLAGS='$(SHARED) $(NEWEST)' GOEXPERIMENT=runtimesecret go vet $(ERASING)
	$(ALL) GOFLAGS='$(SHARED) $(NEWEST)' GOEXPERIMENT=runtimesecret go test -vet=off $(ERASING)

# In a copy of the sources, because govulncheck fails with -modfile.
vuln: ## Check the programs for known vulnerabilities. Requires the network, gcc, pkg-config and libpcsclite-dev.
	GOBIN=$(CURDIR)/bin go install $(GOVULNCHECK)
	copy=$$(mktemp -d) && trap 'rm -rf "$$copy"' EXIT && cp -R cmd dev dkek fsm hsm internal node transport "$$copy" && \
		cd "$$copy" && cp dev/newest/newest.mod go.mod && cp dev/newest/newest.sum go.sum && \
		GOEXPERIMENT=runtimesecret $(CURDIR)/bin/govulncheck $(if $(VULNDB),-db $(VULNDB)) \
			-tags pkcs11 ./cmd/nodectl ./cmd/age-plugin-keycustodian

modules: deps etcdraft ## Check the module files, and test packaging, dkek/vault and node/etcdraft.
	cd packaging && go mod tidy -diff && go vet ./... && go run $(STATICCHECK) ./... && $(ALL) go test -vet=off ./...
	go mod tidy -diff
	go mod tidy $(NEWEST) -diff
	cd dkek/vault && go vet ./...
	cd dkek/vault/shamirtest && go mod tidy -diff && go vet ./... && go test -vet=off ./...
	@own=$$(mktemp -d) && trap 'rm -rf "$$own"' EXIT && cp go.mod "$$own/own.mod" && cp go.sum "$$own/own.sum" && \
		go mod edit -replace=github.com/hashicorp/vault=$(CURDIR)/dkek/vault "$$own/own.mod" && \
		echo "go test ./dkek/..., with dkek/vault" && go test -vet=off -modfile="$$own/own.mod" ./dkek/...

# Each package is linked once here, whereas go test would link it again for each fuzz target.
fuzz: ## Run each fuzz target for FUZZTIME (default 5s).
	@cache=$$(go env GOCACHE)/fuzz && export cache && \
	for module in . dkek/vault/shamirtest; do ( cd $$module && go list -f '{{.ImportPath}} {{.Dir}}' ./... ); done | xargs -P 2 -L 1 sh -c ' \
		grep -qs "^func Fuzz" "$$2"/*_test.go || exit 0; \
		program=$$(mktemp) && trap "rm -f $$program" EXIT && cd "$$2" && go test -vet=off -c -fuzz . -o "$$program" . || exit 255; \
		for target in $$("$$program" -test.list "^Fuzz"); do \
			said=$$("$$program" -test.run "^$$" -test.fuzz "^$$target$$" -test.fuzztime $(FUZZTIME) -test.fuzzminimizetime 1x \
				-test.fuzzcachedir "$$cache/$$1" 2>&1); failed=$$?; \
			printf "fuzz %s %s\n%s\n" "$$1" "$$target" "$$said"; \
			[ $$failed = 0 ] || exit 255; \
		done' sh

# With any of these variables, the run writes to bin/.performance and leaves the manual unchanged:
#
#   ROWS='Transit/^batch.*=32'  runs only the matching benchmarks, like go test -bench; the result files list their names
#   ROWS=Disaster               times only automatic backups, device replacements and restores; this needs no OpenBao
#   SCALE=0.05                  reduces counts and durations, to test the benchmarks themselves
#   AGAINST=FILE                compares with a nodectl from another `make build`; see this/against in the output
#   PROFILES=DIRECTORY          profiles each node during each Transit and Audited benchmark
BENCH := go test -vet=off -run '^$$' -timeout 0
performance: deps build ## Run the benchmarks and update the manual's figures (takes about 21 minutes). Set KEYCUSTODIAN_OPENBAO to the path of bao.
	@[ -n "$(KEYS)$(ROWS)" ] || [ -x "$$KEYCUSTODIAN_OPENBAO" ] || { echo "set KEYCUSTODIAN_OPENBAO to the path of bao" >&2; exit 1; }
	{ $(BENCH) -benchtime 1x -bench '^Benchmark$(or $(ROWS),$(if $(KEYS),Size,(Transit|Audited|Compare|SlowDisk|Hung|Size|Disaster)))' ./cmd/nodectl/e2e \
		$(if $(KEYS),$(if $(ROWS),,-skip Size/repair) -keys $(KEYS)) \
		-program $(CURDIR)/bin/nodectl -against '$(abspath $(AGAINST))' -profiles '$(abspath $(PROFILES))' -scale $(or $(SCALE),1); \
	  [ -n "$(KEYS)$(ROWS)" ] || $(BENCH) -bench '^BenchmarkSignP256$$/=1$$' ./node; \
	  [ -n "$(KEYS)$(ROWS)" ] || $(BENCH) -bench '^BenchmarkValue$$' ./node/envelope; \
	  echo "openbao: $$OPENBAO_VERSION"; echo "note: $$NOTE"; \
	} | go run ./dev/performance -record $(if $(KEYS),large,main) $(if $(ROWS)$(SCALE)$(AGAINST)$(PROFILES),-out bin/.performance)

chaos: deps ## Inject every known fault into five nodes under load. Requires root.
	$(ALL) KEYCUSTODIAN_CHAOS=full go test -timeout 60m -tags faults -run '^TestChaos$$' -v ./cmd/nodectl/e2e/faults

model: ## Search the model of key sharing for forbidden states (takes over an hour and 4 GB of memory).
	$(ALL) KEYCUSTODIAN_TESTS=release go test -count=1 -p 1 -parallel 1 -timeout 240m -run '^TestModel' -v ./dev/model ./fsm

simulate: TIME ?= 10m
simulate: ## Simulate random faults in the product, and then in its log, each for TIME (default 10m).
	go test -vet=off -count=1 -timeout 0 -run '^TestSimulation$$' -v ./node/internal/simulation -for $(TIME)
	$(ALL) go test -vet=off -count=1 -timeout 0 -run '^TestRandomFaults$$' ./node/internal/replog -for $(TIME)

# It requires an installed Go toolchain, because go cannot apply an overlay to a toolchain in the module cache.
simulate-seeded: TIME ?= 10m
simulate-seeded: ## Run the simulation with reproducible goroutine scheduling for TIME (default 10m).
	go run ./dev/seeded -count=1 -timeout 0 -run '^TestSimulation$$' -v ./node/internal/simulation -for $(TIME)

stalls: STALLED ?= ./node/... ./transport
stalls: COUNT ?= 1
stalls: ## Pause goroutines at random to expose flaky tests. Tests the packages in STALLED (default ./node/... ./transport) COUNT times (default 1).
	$(ALL) go run ./dev/seeded -stalls -count=$(COUNT) -p=6 -parallel=8 -timeout=60m $(STALLED)

mutants: deps ## Remove each safety check in turn, and verify that its test fails.
	KEYCUSTODIAN_TESTS=release go test -vet=off -run '^TestMutantsAreSeen$$' -v -parallel 6 -timeout 180m ./dev/repotest

released: deps ## Record the stored data and the documented names of COMMIT (default HEAD) for the compatibility tests.
	dev/samples/record.sh $(or $(COMMIT),HEAD)

COMPOSE := $(shell docker compose version >/dev/null 2>&1 && echo docker compose || echo docker-compose) -f docker/compose.yaml
# The stage of the rig's image that has only Debian's packages. With a name, Docker keeps it for the next build.
RIG_RUNTIME := local/keycustodian-runtime
# `make rig` leaves these images, because they take minutes to build. `make rig-down` removes them.
RIG_BASES   := $(RIG_RUNTIME) local/debian:bookworm-slim

rig-up: build-hardware ## Start a five-node cluster with emulated cards. For other devices, set DEVICE to soft, pkcs11 or mixed.
	@base=$$(docker/base.sh) && export TARGET=prebuilt BASE_IMAGE=$$base && \
		docker build -f docker/Dockerfile --target runtime --build-arg BASE_IMAGE -t $(RIG_RUNTIME) . && \
		$(COMPOSE) build a && { $(COMPOSE) up -d || { \
		for node in $$(docker ps -a --filter 'name=^custodian-.$$' --filter status=exited --format '{{.Names}}'); do \
			echo "$$node exited: $$(docker logs --tail 1 $$node 2>&1)" >&2; \
		done; \
		echo "the rig failed to start: fix the errors above, then run make rig-up again" >&2; exit 1; }; }
	@ended=$$(docker wait custodian-setup); docker logs custodian-setup; exit $$ended

rig-restore: FROM = operator
rig-restore: ## Erase the rig's nodes, and restore the cluster from operator/restore.backup. Use the same DEVICE as for rig-up.
	bin/nodectl --cluster "$(FROM)/cluster.json" cluster backup inspect "$(FROM)/restore.backup" \
		--escrow "$(FROM)" --identity "$(FROM)/alice.key"
	$(COMPOSE) down -v -t 0
	tar -c -C "$(FROM)" . | $(COMPOSE) run --rm -T --no-deps --entrypoint tar setup -x -C /operator
	$(COMPOSE) up -d --no-build
	@ended=$$(docker wait custodian-setup); docker logs custodian-setup; exit $$ended

rig-down: ## Remove the rig's containers, data and images, and operator/.
	$(COMPOSE) down -v --rmi all
	for image in $(RIG_BASES); do ! docker image inspect $$image >/dev/null 2>&1 || docker image rm $$image || exit 1; done
	rm -rf operator bin/debian.tar

rig-test: ## Inject each kind of failure once into the running rig. Requires root.
	$(if $(CI),$(TESTRUN) --,go test -v) -vet=off -count=1 -timeout=30m -tags=rig -run='^TestRig$$' ./cmd/nodectl/e2e/rig

rig-soak: ## Inject random failures into the running rig for ten minutes, and write docker/rig-report.md.
	KEYCUSTODIAN_RIG_TIME=10m KEYCUSTODIAN_RIG_REPORT=$(CURDIR)/docker/rig-report.md $(MAKE) rig-test

rig-speed: TAKES ?= 170ms
rig-speed: ## Start a temporary rig, and check that its cards share the load (takes several minutes). TAKES is the time for one signature (default 170ms).
	@there=$$(docker ps -aq --filter 'name=^custodian-') && [ -z "$$there" ] || { echo "rig-speed requires Docker and starts its own rig: remove any existing rig with make rig-down" >&2; exit 1; }
	@$(MAKE) rig-up DEVICE=smartcard-hsm TAKES=$(TAKES) && \
		KEYCUSTODIAN_RIG_TAKES=$(TAKES) go test -vet=off -count=1 -timeout 60m -tags rig -run '^TestRigSpeed$$' -v ./cmd/nodectl/e2e/rig; \
		failed=$$?; $(MAKE) rig-down; exit $$failed

rig: deps ## Start a temporary rig, and inject failures for two minutes. Requires root. Without Docker, uses network namespaces.
	@export KEYCUSTODIAN_RIG_TIME=2m; \
	if docker info >/dev/null 2>&1 && $(MAKE) rig-up; then \
		$(MAKE) rig-test; failed=$$?; $(MAKE) rig-down RIG_BASES=; exit $$failed; \
	fi; \
	export KEYCUSTODIAN_ENVIRONMENT=namespaces; $(MAKE) build-hardware && $(MAKE) rig-test
