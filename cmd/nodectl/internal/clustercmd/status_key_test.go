package clustercmd

import (
	"encoding/json"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

// The member that lets a node join may list it with another key.
func TestANodeShowsItsOwnKeyForComparison(t *testing.T) {
	t.Parallel()
	own, socket := strings.Repeat("ab", 32), filepath.Join(t.TempDir(), "s")
	listed := api.Cluster{Members: []api.Endpoint{{ID: "id", Name: "b", Fingerprint: strings.Repeat("cd", 32)}}}
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		json.NewEncoder(w).Encode(api.Status{Cluster: listed, Node: api.NodeStatus{ID: "id", Name: "b", Fingerprint: own}})
	}))
	env := map[string]string{"NODECTL_ADDR": "unix:" + socket, "HOME": t.TempDir()}
	var out, said strings.Builder
	a := &cli.App{
		Streams: cli.Streams{Out: &out, Err: &said}, Getenv: func(name string) string { return env[name] },
		Commands: func(a *cli.App, root *cobra.Command) { root.AddCommand(Command(a)) },
	}
	code := a.Run(t.Context(), []string{"cluster", "status", "-o", "wide"})
	if code != 0 || !strings.Contains(out.String()+said.String(), own) {
		t.Errorf("exit code %d: %s%s", code, &out, &said)
	}
}
