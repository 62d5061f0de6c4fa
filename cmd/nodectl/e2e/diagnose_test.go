package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// runDiagnose runs cluster diagnose as alice, which also asks these nodes' sockets.
func runDiagnose(p *proctest.Cluster, sockets ...*proctest.Node) (causes []clustercmd.Cause, code int, err error) {
	args := []string{"cluster", "diagnose", "-o", "json"}
	for _, n := range sockets {
		args = append([]string{"--addr", n.Socket()}, args...)
	}
	code, out, said := p.Try(nil, args...)
	if err := json.Unmarshal([]byte(out), &causes); err != nil {
		return nil, code, fmt.Errorf("%w: %s%s", err, out, said)
	}
	return causes, code, nil
}

// awaitCause waits until the diagnosis has this finding, with all these words in it, and the
// right exit code.
func awaitCause(p *proctest.Cluster, v devicecmd.Verdict, node, check string, words []string, sockets ...*proctest.Node) {
	p.T.Helper()
	p.Eventually(fmt.Sprintf("%s, %s %s: %s", v, node, check, words), func(context.Context) error {
		causes, code, err := runDiagnose(p, sockets...)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(causes, func(c clustercmd.Cause) bool { return c.Verdict == devicecmd.VerdictBroken }) != (code == api.ExitFailed) {
			return fmt.Errorf("exit %d with %+v", code, causes)
		}
		for _, c := range causes {
			text := c.What + " " + c.Fix
			if c.Verdict == v && c.Node == node && c.Check == check && !slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(text, w) }) {
				return nil
			}
		}
		text, _ := json.MarshalIndent(causes, "", " ")
		return fmt.Errorf("%s", text)
	})
}

// cluster diagnose names what is wrong, at which node, and what fixes it, also without a
// quorum.
func TestDiagnoseNamesCauses(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	a, b, c := p.Nodes[0], p.Nodes[1], p.Nodes[2]
	awaitCause(p, devicecmd.VerdictOK, "", "cluster", []string{"3 of 3 members respond"})
	if !secret.WipesTemporaries() {
		awaitCause(p, devicecmd.VerdictWarning, "", "weakness", []string{c.Name, "GOEXPERIMENT=runtimesecret"})
	}

	c.Pause()
	awaitCause(p, devicecmd.VerdictBroken, c.Name, "node",
		[]string{"the node is down", "appears to hang", "has not responded to " + a.Name + ", " + b.Name, "systemctl"})
	awaitCause(p, devicecmd.VerdictWarning, "", "margin", []string{"cannot tolerate the loss of another node"})
	c.Resume()
	awaitCause(p, devicecmd.VerdictOK, "", "cluster", []string{"3 of 3 members respond"})

	c.Stop()
	if err := os.Remove(c.DevicePath()); err != nil {
		t.Fatal(err)
	}
	c.Start()
	awaitCause(p, devicecmd.VerdictBroken, c.Name, "device", []string{"does not hold the DKEK", "nodectl device replace --node " + c.Name})

	b.Stop()
	if err := os.Rename(b.Seal, b.Seal+".away"); err != nil {
		t.Fatal(err)
	}
	b.Start()
	awaitCause(p, devicecmd.VerdictBroken, b.Name, "node", []string{"nothing listens", "waiting for its seal secret"})
	awaitCause(p, devicecmd.VerdictBroken, b.Name, "sealed", []string{"seal enter"}, b)
	said := p.Nodectl(nil, "--addr", b.Socket(), "seal", "enter", "--source", "file:"+b.Seal+".away", "-o", "json")
	if !strings.Contains(said, `"ready": true`) {
		t.Errorf("a healthy node answers its unseal with %s", said)
	}
	b.Stop()
	b.Start()

	c.Kill()
	awaitCause(p, devicecmd.VerdictBroken, "", "quorum",
		[]string{"1 of 3 voters are active, and 2 are needed", "Bring back at least 1 of: " + b.Name + ", " + c.Name})
	awaitCause(p, devicecmd.VerdictBroken, "", "shares", []string{"1 more must come back"})
	t.Log(p.Try(nil, "cluster", "diagnose"))
}

// front forwards connections to another address, and can cut them.
type front struct {
	net.Listener
	to    string
	mu    sync.Mutex
	conns []net.Conn
}

func newFront(t *testing.T, to string) *front {
	t.Helper()
	listener, err := net.Listen("tcp", proctest.FreeAddress(t))
	if err != nil {
		t.Fatal(err)
	}
	f := &front{Listener: listener, to: to}
	t.Cleanup(f.cut)
	go func() {
		for {
			in, err := f.Accept()
			if err != nil {
				return
			}
			out, err := net.Dial("tcp", f.to)
			if err != nil {
				in.Close()
				continue
			}
			f.mu.Lock()
			f.conns = append(f.conns, in, out)
			f.mu.Unlock()
			go func() { io.Copy(out, in); out.Close() }()
			go func() { io.Copy(in, out); in.Close() }()
		}
	}()
	return f
}

func (f *front) cut() {
	f.Close()
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, conn := range f.conns {
		conn.Close()
	}
}

// A node is not down if it answers here and reaches its peers, but they do not reach it.
func TestDiagnoseNamesACutNetwork(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	c := p.Nodes[2]
	c.Stop()
	former := c.Addr
	c.Addr = proctest.FreeAddress(t) // at its former address its peers would find it
	way := newFront(t, c.Addr)
	config, err := os.ReadFile(c.Config())
	if err != nil {
		t.Fatal(err)
	}
	text := strings.Replace(string(config), former, c.Addr, 1) + fmt.Sprintf("advertise: %s\napi-listen: %s\n", way.Addr(), proctest.FreeAddress(t))
	if err := os.WriteFile(c.Config(), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	c.Start()
	p.AwaitReady()
	awaitCause(p, devicecmd.VerdictOK, "", "cluster", []string{"3 of 3 members respond"})
	way.cut()
	awaitCause(p, devicecmd.VerdictBroken, c.Name, "network",
		[]string{"this node reaches " + p.Nodes[0].Name + ", " + p.Nodes[1].Name + ", but they do not reach it", "firewalls"})
}
