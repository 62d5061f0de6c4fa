package integration_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// machine runs nodectl run, and nodectl against its socket.
type machine struct {
	t                 *testing.T
	dir, data, listen string
	stop              func() int // shuts down the daemon, and returns its exit code
	log               lockedBuffer
}

type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *lockedBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func newMachine(t *testing.T) *machine {
	dir, err := os.MkdirTemp("", "kc") // the path of t.TempDir is too long for a socket
	if err != nil {
		t.Fatal(err)
	}
	listen := proctest.FreeAddress(t)
	m := &machine{t: t, dir: dir, data: filepath.Join(dir, "data"), listen: listen, stop: func() int { return 0 }}
	umask := syscall.Umask(0o077) // as the daemon sets it, for the whole process
	t.Cleanup(func() {
		m.stop()
		syscall.Umask(umask)
		os.RemoveAll(dir)
		if t.Failed() {
			t.Logf("the node said:\n%s", m.log.b.String())
		}
	})
	return m
}

// newSeal writes a seal secret to a file, and returns its source.
func (m *machine) newSeal(name string) string {
	m.t.Helper()
	key := secret.Random(secret.KeySize)
	defer key.Wipe()
	path := filepath.Join(m.dir, name)
	var err error
	key.With(func(p []byte) { err = os.WriteFile(path, []byte(hex.EncodeToString(p)), 0o600) })
	if err != nil {
		m.t.Fatal(err)
	}
	return "file:" + path
}

// start runs the daemon and waits for its socket.
func (m *machine) start(more ...string) api.NodeStatus {
	m.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan int, 1)
	args := append([]string{"run", "--name", "late", "--dir", m.data, "--listen", m.listen}, more...)
	go func() {
		ended <- run(ctx, args, cli.Streams{In: strings.NewReader(""), Out: &m.log, Err: &m.log}, os.Getenv)
	}()
	m.stop = sync.OnceValue(func() int { cancel(); return <-ended })
	for deadline := time.Now().Add(proctest.SettleTime); time.Now().Before(deadline); time.Sleep(10 * time.Millisecond) {
		if out, code := m.nodectl("cluster", "status", "-o", "json"); code == 0 {
			var st api.Status
			if err := json.Unmarshal(out, &st); err != nil {
				m.t.Fatal(err)
			}
			if !strings.Contains(st.Node.Missing, "starting") {
				return st.Node
			}
		}
		if len(ended) > 0 {
			break
		}
	}
	m.t.Fatal("the node's socket never answered")
	return api.NodeStatus{}
}

func (m *machine) nodectl(args ...string) ([]byte, int) {
	var out bytes.Buffer
	code := run(m.t.Context(), append([]string{"--addr", "unix:" + filepath.Join(m.data, "socket")}, args...),
		cli.Streams{In: strings.NewReader(""), Out: &out, Err: &m.log}, os.Getenv)
	return out.Bytes(), code
}

// A daemon without its seal secret starts sealed and waits on its socket. Once it has the
// secret, it opens its device and goes on.
func TestRunWaitsForItsSeal(t *testing.T) {
	m := newMachine(t)
	seal, other := m.newSeal("seal"), m.newSeal("other")
	systemd, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: filepath.Join(m.dir, "notify"), Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	defer systemd.Close()
	t.Setenv("NOTIFY_SOCKET", filepath.Join(m.dir, "notify"))
	told := func(want string) {
		t.Helper()
		buffer := make([]byte, 1024)
		systemd.SetReadDeadline(time.Now().Add(proctest.SettleTime))
		n, err := systemd.Read(buffer)
		for err == nil && bytes.HasPrefix(buffer[:n], []byte("STATUS=starting")) { // on a busy machine
			n, err = systemd.Read(buffer)
		}
		if err != nil || !strings.HasPrefix(string(buffer[:n]), want) {
			t.Errorf("systemd is told %q, %v: want %q", buffer[:n], err, want)
		}
	}
	if n := m.start("--seal-source", "prompt"); n.State != api.StateSealed || !strings.Contains(n.Missing, "nodectl seal enter") {
		t.Fatalf("it starts %s: %s", n.State, n.Missing)
	}
	told("READY=1\nSTATUS=sealed: ")
	if _, err := os.Stat(filepath.Join(m.data, "device")); err == nil {
		t.Error("the device was opened without the seal secret")
	}
	if out, code := m.nodectl("seal", "enter", "--source", seal, "-o", "json"); code != 0 || bytes.Contains(out, []byte(api.StateSealed)) {
		t.Fatalf("enter the seal secret: exit %d, %s", code, out)
	}
	told("STATUS=")
	out, code := m.nodectl("device", "info", "-o", "json")
	if code != 0 || !bytes.Contains(out, []byte(`"soft"`)) || bytes.Contains(out, []byte("one disk")) {
		t.Errorf("its device: exit %d, %s", code, out)
	}
	if code := m.stop(); code != 0 {
		t.Fatalf("it ended with %d", code)
	}
	if n := m.start("--seal-source", "prompt"); n.State != api.StateSealed {
		t.Errorf("after a restart it is %s", n.State)
	}
	if _, code := m.nodectl("seal", "enter", "--source", other); code != 3 {
		t.Errorf("another seal secret: exit %d, want 3: still sealed", code)
	}
	m.stop()
	if n := m.start("--seal-source", seal); n.State == api.StateSealed {
		t.Errorf("with its seal secret it starts %s: %s", n.State, n.Missing)
	}
}

// A reseal over the socket seals the node and its device under another secret. The node then
// starts with the new secret, and not with the former one.
func TestResealOverTheSocket(t *testing.T) {
	m := newMachine(t)
	seal, next := m.newSeal("seal"), m.newSeal("next")
	m.start("--seal-source", seal)
	if out, code := m.nodectl("device", "reseal", "--present", next, "--new", m.newSeal("third")); code == 0 {
		t.Errorf("resealed by a secret that is not the present one: %s", out)
	}
	device, err := os.ReadFile(filepath.Join(m.data, "device"))
	if err != nil {
		t.Fatal(err)
	}
	if out, code := m.nodectl("device", "reseal", "--present", seal, "--new", next); code != 0 {
		t.Fatalf("exit %d: %s", code, out)
	}
	if after, err := os.ReadFile(filepath.Join(m.data, "device")); err != nil || bytes.Equal(after, device) {
		t.Errorf("the device was not resealed: %v", err)
	}
	m.stop()
	if n := m.start("--seal-source", seal); n.State != api.StateSealed || !strings.Contains(n.Missing, "the seal secret is wrong") {
		t.Errorf("with the former secret it starts %s: %s", n.State, n.Missing)
	}
	m.stop()
	if n := m.start("--seal-source", next); n.State == api.StateSealed {
		t.Errorf("with the new secret it starts %s: %s", n.State, n.Missing)
	}
}
