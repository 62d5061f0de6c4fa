package e2e

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/google/pprof/profile"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestProfilesHaveOnlyCallStacks(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	n, out := p.Nodes[0], p.Path("node.pprof")
	defer p.Load(proctest.Seed(t), proctest.NewLedger(t), 2, nil)()
	for _, flag := range []string{"--for=1s", "--goroutines"} {
		var file []byte
		var parsed *profile.Profile
		p.Eventually("the profile has samples", func(context.Context) error {
			p.Nodectl(n, "node", "profile", flag, "--out", out)
			if file, parsed = readProfile(t, out); len(parsed.Sample) == 0 {
				return errors.New("it has none")
			}
			return nil
		})
		for _, s := range parsed.Sample {
			if len(s.Label)+len(s.NumLabel)+len(parsed.Comments) > 0 {
				t.Fatalf("%s: the profile has labels or comments", flag)
			}
		}
		seal, err := os.ReadFile(n.Seal)
		must(t, err)
		for what, value := range map[string]string{"seal secret": string(seal), "name": n.Name, "arguments": "--config"} {
			if bytes.Contains(file, []byte(value)) {
				t.Errorf("%s: the profile has the node's %s", flag, what)
			}
		}
	}
	_, err := p.NewClient().NodeProfile(t.Context(), api.ProfileRequest{Kind: api.ProfileGoroutine})
	if !errors.Is(err, &api.Error{Code: api.CodeForbidden}) {
		t.Errorf("an operator on the port: %v", err)
	}
}

// readProfile accepts only the binary format, which has no field for the values of arguments.
func readProfile(t *testing.T, path string) ([]byte, *profile.Profile) {
	compressed, err := os.ReadFile(path)
	must(t, err)
	reader, err := gzip.NewReader(bytes.NewReader(compressed))
	must(t, err)
	file, err := io.ReadAll(reader)
	must(t, err)
	parsed, err := profile.ParseUncompressed(file)
	must(t, err)
	return file, parsed
}

func TestProfilesOfASealedNodeAreBounded(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartNodes(t, 1)
	n := p.Nodes[0]
	n.Stop()
	n.Reconfigure("seal-source: file:"+n.Seal, "seal-source: prompt")
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.State == api.StateSealed })
	socket := n.SocketClient()
	defer socket.Close()
	refused := func(code api.Code, kind api.ProfileKind, seconds int) {
		_, err := socket.NodeProfile(t.Context(), api.ProfileRequest{Kind: kind, Seconds: seconds})
		if !errors.Is(err, &api.Error{Code: code}) {
			t.Errorf("%s for %d s: got %v, want %s", kind, seconds, err, code)
		}
	}
	refused(api.CodeBadRequest, "heap", 0)
	refused(api.CodeBadRequest, api.ProfileCPU, 0)
	refused(api.CodeBadRequest, api.ProfileCPU, api.MaxProfileSeconds+1)
	for _, flags := range []string{"--for=61s", "--for=1s --goroutines", "--out=", "--out=" + n.Seal} {
		p.MustFail(2, append([]string{"--addr", n.Socket(), "node", "profile", "--out", p.Path("profile")},
			strings.Fields(flags)...)...)
	}
	p.MustFail(1, "--addr", n.Socket(), "node", "profile", "--out", p.Path("missing/profile"))
	if strings.Contains(n.LogTail(), "a CPU profile has started") {
		t.Fatal("a profile was taken that could not be written")
	}

	logged := func(text string) {
		p.Eventually("the node logs "+text, func(context.Context) error {
			if log := n.LogTail(); !strings.Contains(log, text) {
				return errors.New(log)
			}
			return nil
		})
	}
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	go socket.NodeProfile(ctx, api.ProfileRequest{Kind: api.ProfileCPU, Seconds: api.MaxProfileSeconds})
	logged("a CPU profile has started")
	refused(api.CodeWrongState, api.ProfileCPU, 1)
	leave()
	logged("a CPU profile was cancelled")
	p.Eventually("the next profile is taken", func(ctx context.Context) error {
		_, err := socket.NodeProfile(ctx, api.ProfileRequest{Kind: api.ProfileCPU, Seconds: 1})
		return err
	})
}
