package main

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

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/diagnose"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/node/api"
)

// diagnose runs cluster diagnose as alice, which also asks these nodes' sockets.
func (p *processes) diagnose(sockets ...*process) (causes []diagnose.Cause, code int, err error) {
	args := []string{"cluster", "diagnose", "-o", "json"}
	for _, n := range sockets {
		args = append([]string{"--addr", n.socket()}, args...)
	}
	code, out, said := p.try(nil, args...)
	if err := json.Unmarshal([]byte(out), &causes); err != nil {
		return nil, code, fmt.Errorf("%w: %s%s", err, out, said)
	}
	return causes, code, nil
}

// awaitCause waits until the diagnosis has this finding, with all these words in it, and the
// right exit code.
func (p *processes) awaitCause(v localdevice.Verdict, node, check string, words []string, sockets ...*process) {
	p.t.Helper()
	p.eventually(fmt.Sprintf("%s, %s %s: %s", v, node, check, words), func(context.Context) error {
		causes, code, err := p.diagnose(sockets...)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(causes, func(c diagnose.Cause) bool { return c.Verdict == localdevice.Broken }) != (code == api.ExitFailed) {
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
	p := startProcesses(t, 3)
	a, b, c := p.nodes[0], p.nodes[1], p.nodes[2]
	p.awaitCause(localdevice.Fine, "", "cluster", []string{"3 of 3 members answer"})

	c.pause()
	p.awaitCause(localdevice.Broken, c.name, "node", []string{"it is down", "stands still", "nor does it answer " + a.name + ", " + b.name, "systemctl"})
	p.awaitCause(localdevice.Warned, "", "margin", []string{"no further node may be lost"})
	c.resume()
	p.awaitCause(localdevice.Fine, "", "cluster", []string{"3 of 3 members answer"})

	c.stop()
	if err := os.Remove(c.devicePath()); err != nil {
		t.Fatal(err)
	}
	c.start()
	p.awaitCause(localdevice.Broken, c.name, "device", []string{"does not hold the DKEK", "nodectl device replace --node " + c.name})

	b.stop()
	if err := os.Rename(b.seal, b.seal+".away"); err != nil {
		t.Fatal(err)
	}
	b.start()
	p.awaitCause(localdevice.Broken, b.name, "node", []string{"nothing listens", "waits for its seal secret"})
	p.awaitCause(localdevice.Broken, b.name, "sealed", []string{"device enter seal"}, b)

	c.kill()
	p.awaitCause(localdevice.Broken, "", "quorum", []string{"1 of 3 voters take part, and 2 are needed", "1 more must come back, of: " + b.name + ", " + c.name})
	p.awaitCause(localdevice.Broken, "", "shares", []string{"1 more must come back"})
	t.Log(p.try(nil, "cluster", "diagnose"))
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
	listener, err := net.Listen("tcp", quietAddress(t))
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
	p := startProcesses(t, 3)
	c := p.nodes[2]
	c.stop()
	former := c.addr
	c.addr = quietAddress(t) // at its former address its peers would find it
	way := newFront(t, c.addr)
	config, err := os.ReadFile(c.config())
	if err != nil {
		t.Fatal(err)
	}
	text := strings.Replace(string(config), former, c.addr, 1) + fmt.Sprintf("advertise: %s\napi-listen: %s\n", way.Addr(), quietAddress(t))
	if err := os.WriteFile(c.config(), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	c.start()
	p.awaitReady()
	p.awaitCause(localdevice.Fine, "", "cluster", []string{"3 of 3 members answer"})
	way.cut()
	p.awaitCause(localdevice.Broken, c.name, "network", []string{"it reaches " + p.nodes[0].name + ", " + p.nodes[1].name + ", but they do not reach it", "firewalls"})
}
