package e2e

import (
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// replaceClusterFile runs under an agent. Both clusters have app/signs, and only the second has app/second.
const replaceClusterFile = `
transit() { curl --silent --show-error --fail-with-body --unix-socket sockets/vault "http://localhost/v1/app/$1" "${@:2}"; }
await() { until "$@"; do [ $SECONDS -lt 240 ]; sleep 0.2; done; }
sign() { signature=$(transit sign/signs --data '{"input":"YQ=="}' | grep -o 'vault:v1:[^"]*'); }
valid() { transit verify/signs --data '{"input":"YQ==","signature":"'$signature'"}' | grep "\"valid\": *$1"; }
sign
cp second.json app.json
await transit keys/second
await valid false # the agent caches a public key for a second
sign
valid true
`

// A running agent moves to the cluster of a new cluster file, also for a key that it has already used.
func TestAgentFollowsAReplacedClusterFile(t *testing.T) {
	testtier.Programs(t, "curl")
	t.Parallel()
	first, second := proctest.StartCluster(t, 1), proctest.StartCluster(t, 1)
	key := first.Path("app.pem")
	first.Nodectl(nil, "client", "new", "--out", key)
	for _, p := range []*proctest.Cluster{first, second} {
		p.Nodectl(nil, "client", "add", "--name", "app", "--public", key+".pub", "--prefix", "app/", "--verbs", "all")
		p.CreateKey("app/signs")
	}
	second.CreateKey("app/second")
	newPrograms(t, first).run(t, fmt.Sprintf(`
cp %q app.json; cp %q second.json
cat > check <<'END'%sEND
nodectl --cluster app.json --key %q agent --dir sockets --protocols vault -- bash -eu check`,
		first.Path("cluster.json"), second.Path("cluster.json"), replaceClusterFile, key), func(string) {})
}
