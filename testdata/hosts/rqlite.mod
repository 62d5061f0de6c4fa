// What 005e33e30132 requires of our modules. `KEYCUSTODIAN_TESTS=all go test -run TestHosts ./dev/repotest -update` writes it anew.
module github.com/rqlite/rqlite/v10

require (
	github.com/armon/go-metrics v0.5.4
	github.com/fatih/color v1.18.0
	github.com/gogo/protobuf v1.3.2
	github.com/golang/protobuf v1.5.4
	github.com/hashicorp/errwrap v1.1.0
	github.com/hashicorp/go-cleanhttp v0.5.2
	github.com/hashicorp/go-hclog v1.6.3
	github.com/hashicorp/go-immutable-radix v1.3.1
	github.com/hashicorp/go-metrics v0.5.4
	github.com/hashicorp/go-msgpack v1.1.5
	github.com/hashicorp/go-msgpack/v2 v2.1.5
	github.com/hashicorp/go-multierror v1.1.1
	github.com/hashicorp/golang-lru v1.0.2
	github.com/hashicorp/raft v1.7.3
	github.com/klauspost/compress v1.18.4
	github.com/mattn/go-colorable v0.1.14
	github.com/mattn/go-isatty v0.0.20
	go.etcd.io/bbolt v1.4.3
	golang.org/x/crypto v0.47.0
	golang.org/x/net v0.49.0
	golang.org/x/sys v0.40.0
	golang.org/x/term v0.39.0
	golang.org/x/text v0.33.0
	google.golang.org/protobuf v1.36.11
)

replace github.com/armon/go-metrics => github.com/hashicorp/go-metrics v0.5.1
