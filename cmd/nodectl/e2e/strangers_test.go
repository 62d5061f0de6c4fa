package e2e

import (
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const (
	// slowHandshakes is how many handshakes are begun at each of three nodes, 10,000 in all.
	// With KEYCUSTODIAN_SIEGE=full it is fullHandshakes.
	slowHandshakes, fullHandshakes = 3334, 10000
	// slowWave is how many of them this process has open at a node at the same time.
	slowWave = 500
	// mayHaveOpen is how many descriptors a node may open: fewer than its attackers open
	// connections. mostDescriptors is how many it may have open during the attack.
	mayHaveOpen, mostDescriptors = 1024, 700
	// servedMeanwhile is how many signatures each node gives to new connections during an
	// attack.
	servedMeanwhile = 3
	// calmHeartbeat is how long the nodes wait for a silent leader. They share this machine's
	// processors with their attackers, and a node that gets no processor for half a second
	// looks dead to the others. If the leader changes in spite of this long time, the attack
	// has changed it.
	calmHeartbeat = 5 * time.Second
)

// siege is a cluster under attack by strangers, while clients use it.
type siege struct {
	*proctest.Cluster
	served map[*proctest.Node]*atomic.Int64 // signatures for new connections
	last   atomic.Value                     // error of the last client that was not served
}

// Without a member's key nobody gets access, changes the leader, or keeps clients from being
// served.
func TestSiege(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	s := &siege{served: map[*proctest.Node]*atomic.Int64{}}
	s.Cluster = proctest.StartCluster(t, 3, func(p *proctest.Cluster) {
		p.Env = []string{proctest.HeartbeatVariable + "=" + calmHeartbeat.String()}
		p.Program = withDescriptors(t, p.Dir, mayHaveOpen)
	})
	s.Nodectl(nil, "key", "create", "kept", "--type", "ecdsa-p256")
	ctx, cancel := context.WithCancel(t.Context())
	var clients sync.WaitGroup
	defer clients.Wait()
	defer cancel()
	for _, n := range s.Nodes {
		count := new(atomic.Int64)
		s.served[n] = count
		config := s.ClientConfig(n)
		clients.Go(func() { s.use(ctx, config, count) })
	}
	s.slowHandshakes(t)
	s.foreignKeys(t)
	s.copies(t)
	s.tokens(t)
	s.AwaitReady()
}

// withDescriptors makes a program that runs nodectl with a limit of this many descriptors.
func withDescriptors(t *testing.T, dir string, count int) string {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	named := filepath.Join(dir, proctest.NodeCommand) // with this name the test binary acts as nodectl
	script := fmt.Sprintf("#!/bin/sh\nulimit -n %d && exec '%s' \"$@\"\n", count, named)
	path := filepath.Join(dir, "few-descriptors")
	if err := errors.Join(os.Symlink(self, named), proctest.WriteScript(path, script)); err != nil {
		t.Fatal(err)
	}
	return path
}

// use makes a node sign over one new connection after the other.
func (s *siege) use(ctx context.Context, config client.Config, count *atomic.Int64) {
	for ctx.Err() == nil {
		err := s.signOnce(ctx, config)
		if err == nil {
			count.Add(1)
		} else if ctx.Err() == nil {
			s.last.Store(err)
		}
		select {
		case <-ctx.Done():
		case <-time.After(devcmd.PollInterval):
		}
	}
}

func (s *siege) signOnce(ctx context.Context, config client.Config) error {
	c, err := client.New(config)
	if err != nil {
		return err
	}
	defer c.Close()
	key, err := c.Key(ctx, "kept")
	if err != nil {
		return err
	}
	digest := sha256.Sum256([]byte("kept"))
	signature, err := key.Sign(rand.Reader, digest[:], crypto.SHA256)
	if err != nil {
		return err
	}
	return devcmd.VerifyWithLibrary(key.Public(), digest[:], signature)
}

// serve waits until every node has served connections that were opened after the call.
func (s *siege) serve(t *testing.T) {
	t.Helper()
	before := map[*proctest.Node]int64{}
	for _, n := range s.Nodes {
		before[n] = s.served[n].Load()
	}
	proctest.Eventually(t, "clients are served", func(context.Context) error {
		for _, n := range s.Nodes {
			// One more than needed: the next connection may have been opened before the call.
			if s.served[n].Load() <= before[n]+servedMeanwhile {
				return fmt.Errorf("%s has served %d: %v", n.Name, s.served[n].Load()-before[n], s.last.Load())
			}
		}
		return nil
	})
}

// unmoved runs an attack while clients are served, and checks that leader and term are the same
// afterwards.
func (s *siege) unmoved(t *testing.T, attack func(t *testing.T)) {
	t.Helper()
	before := s.reign(t)
	attack(t)
	s.serve(t)
	if after := s.reign(t); after != before {
		t.Errorf("%s, and before the attack it was %s", after, before)
	}
}

// reign returns the leader and the term, once all nodes agree on them.
func (s *siege) reign(t *testing.T) (reign string) {
	t.Helper()
	proctest.Eventually(t, "one node leads", func(ctx context.Context) error {
		var terms, leaders []string
		for _, n := range s.Nodes {
			metrics, err := n.Metrics(ctx)
			if err != nil {
				return err
			}
			if term := proctest.RaftTerm.FindStringSubmatch(metrics); term != nil {
				terms = append(terms, term[1])
			}
			if proctest.RaftLeader.MatchString(metrics) {
				leaders = append(leaders, n.Name)
			}
		}
		if len(terms) != len(s.Nodes) || len(slices.Compact(terms)) != 1 || len(leaders) != 1 {
			return fmt.Errorf("leaders %v, terms %v", leaders, terms)
		}
		reign = leaders[0] + " leads in term " + terms[0]
		return nil
	})
	return reign
}

// slowHandshakes begins thousands of handshakes that are never completed. Half of them send
// nothing, and half send part of a hello. One in ten sends a whole hello for Raft, whose answer
// costs the node a key agreement and a signature.
func (s *siege) slowHandshakes(t *testing.T) {
	count := slowHandshakes
	if os.Getenv("KEYCUSTODIAN_SIEGE") == "full" {
		count = fullHandshakes
	}
	hello := clientHello(t)
	s.unmoved(t, func(t *testing.T) {
		var all sync.WaitGroup
		for _, n := range s.Nodes {
			all.Go(func() {
				var open []net.Conn
				for begun := 0; begun < count; {
					wave := s.wave(t, n, begun, min(slowWave, count-begun), hello)
					if begun += len(wave); len(wave) == 0 {
						return
					}
					for _, conn := range open {
						conn.Close()
					}
					open = wave
				}
				// The node neither accepts nor keeps the remaining ones.
				for _, conn := range open {
					conn.SetReadDeadline(time.Now().Add(proctest.SettleTime))
					if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
						t.Errorf("%s keeps a handshake that does not go on", n.Name)
					}
					conn.Close()
				}
			})
		}
		s.serve(t)
		all.Wait()
	})
	t.Logf("%d handshakes at each of %d nodes", count, len(s.Nodes))
}

// wave begins handshakes from 200 loopback addresses. One of them is the address of all nodes
// and clients.
func (s *siege) wave(t *testing.T, n *proctest.Node, begun, count int, hello []byte) (open []net.Conn) {
	for i := begun; i < begun+count; i++ {
		from := net.IPv4(127, 0, byte(i%200/100), byte(1+i%100))
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: from}, Timeout: proctest.SettleTime}
		conn, err := dialer.DialContext(t.Context(), "tcp", n.Addr)
		if err != nil {
			t.Errorf("%s from %v: %v", n.Name, from, err)
			return open
		}
		say := hello[:len(hello)/2*(i%2)]
		if i%10 == 0 {
			say = hello
		}
		conn.Write(say) // the node may have closed the connection already
		open = append(open, conn)
	}
	if files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", n.Cmd.Process.Pid)); err == nil && len(files) > mostDescriptors {
		t.Errorf("%s has %d descriptors open", n.Name, len(files))
	}
	return open
}

// clientHello returns the first message of a client that wants to speak Raft.
func clientHello(t *testing.T) []byte {
	here, there := net.Pipe()
	defer there.Close()
	go func() {
		defer here.Close()
		conn := tls.Client(here, &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{"kc-raft/1"}, InsecureSkipVerify: true})
		conn.HandshakeContext(t.Context())
	}()
	hello := make([]byte, 16<<10)
	n, err := there.Read(hello)
	if err != nil {
		t.Fatal(err)
	}
	return hello[:n]
}

// foreignKeys tries protocols for members with the keys of a client, of an operator and of a
// stranger, and with none. Meanwhile a member's key is accepted.
func (s *siege) foreignKeys(t *testing.T) {
	_, stranger, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	s.Nodectl(nil, "client", "new", "--out", s.Path("app.pem"))
	s.Nodectl(nil, "client", "add", "--name", "app", "--public", s.Path("app.pem.pub"), "--prefix", "", "--verbs", "all")
	app := &cli.App{Getenv: func(string) string { return "" }, Key: s.Path("app.pem")}
	signer, err := app.LoadKey(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	s.unmoved(t, func(t *testing.T) {
		for i, n := range s.Nodes {
			_, member := s.Nodes[(i+1)%len(s.Nodes)].NodeKey()
			for _, protocol := range proctest.MemberProtocols {
				for who, key := range map[string]ed25519.PrivateKey{
					"a client": signer.(ed25519.PrivateKey), "an operator": s.Key.(ed25519.PrivateKey), "a stranger": stranger, "nobody": nil,
				} {
					proctest.CheckRefused(t, n, protocol, who, key)
				}
			}
			conn, first, err := proctest.DialPeer(t.Context(), n.Addr, "kc-peer/1", member)
			if err != nil || first != 1 {
				t.Fatalf("%s greets a member with %d: %v", n.Name, first, err)
			}
			conn.Close()
		}
	})
}

// copies starts second processes with a node's identity, from a copy of its folder. One still
// knows the former address of the node, and one does not.
func (s *siege) copies(t *testing.T) {
	original := s.Nodes[1]
	for _, forgets := range [][]string{nil, {"members"}} {
		s.unmoved(t, func(t *testing.T) {
			twin := &proctest.Node{T: t, Name: "twin", Dir: t.TempDir(), Seal: original.Seal, Addr: proctest.FreeAddress(t)}
			if err := cli.CopyLiveDir(filepath.Join(twin.Dir, "data"), os.DirFS(filepath.Join(original.Dir, "data"))); err != nil {
				t.Fatal(err)
			}
			for _, name := range forgets {
				if err := os.Remove(filepath.Join(twin.Dir, "data", name)); err != nil {
					t.Fatal(err)
				}
			}
			if err := twin.Configure(); err != nil {
				t.Fatal(err)
			}
			t.Cleanup(twin.Kill)
			twin.Start()
			if said := twin.AwaitExit(t, api.ExitFailed); !strings.Contains(said, "another process with this node's key is running at "+original.Addr) {
				t.Errorf("without %v a copy is refused otherwise: %s", forgets, said)
			}
			if pid := original.Cmd.Process.Pid; !proctest.IsOpen(original.Exited) {
				t.Fatalf("%s, process %d, has ended: %v", original.Name, pid, original.State)
			}
		})
	}
}
