package integration_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// refused checks that the daemon ends with exit code 1, with these words in its error and this
// advice in its hint.
func (m *machine) refused(what string, words []string, way string, more ...string) {
	m.t.Helper()
	args := append([]string{"run", "--name", "late", "--dir", m.data, "--listen", m.listen}, more...)
	var said bytes.Buffer
	// A daemon that starts in spite of the error ends after this time, with exit code 0.
	ctx, cancel := context.WithTimeout(m.t.Context(), proctest.SettleTime)
	defer cancel()
	code := run(ctx, args, cli.Streams{In: strings.NewReader(""), Out: &said, Err: &said}, os.Getenv)
	if code != 1 {
		m.t.Errorf("%s: exit %d, want 1\n%s", what, code, said.String())
	}
	for _, w := range words {
		if !strings.Contains(said.String(), w) {
			m.t.Errorf("%s: %q is not said:\n%s", what, w, said.String())
		}
	}
	if _, hint, _ := strings.Cut(said.String(), "\nhint: "); !strings.Contains(hint, way) {
		m.t.Errorf("%s: the hint does not say %q:\n%s", what, way, said.String())
	}
}

// A node that cannot start names itself, its data folder and the problem, and says what to do.
func TestRunRefusesAndSaysWhy(t *testing.T) {
	m := newMachine(t)
	seal := []string{"--seal-source", m.newSeal("seal")}
	m.start(seal...)
	m.refused("a second process", []string{"node late: data directory " + m.data + ": already in use", "by another process"},
		"stop the other process", seal...)
	m.refused("a port in use", []string{"node late", "address already in use"}, "another port in the listen setting",
		append(seal, "--dir", filepath.Join(m.dir, "other"))...)
	if code := m.stop(); code != 0 {
		t.Fatalf("it ended with %d", code)
	}

	sock := filepath.Join(m.dir, "answers")
	other, err := net.Listen("unix", sock)
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	file := filepath.Join(m.dir, "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for what, path := range map[string]string{"another process is listening": sock, "not a socket": file} {
		m.refused(what, []string{"node late", path, what}, "change the socket setting", append(seal, "--socket", path)...)
	}
	m.refused("no folder for the socket", []string{"node late", "no such file"}, "create or mount the missing directory",
		append(seal, "--socket", "/none/socket")...)
	m.refused("a socket's path that is too long", []string{"node late", "use a shorter path"}, "change the socket setting",
		append(seal, "--socket", "/"+strings.Repeat("x", 120))...)
	m.refused("no folder for the device", []string{"node late", "no such file"}, "create or mount the directory",
		append(seal, "--device", "soft:"+filepath.Join(m.dir, "none/device")+"?seal-source="+seal[1])...)
	device := filepath.Join(m.data, "device")
	if err := os.WriteFile(device, []byte("no device"), 0o600); err != nil {
		t.Fatal(err)
	}
	m.refused("a damaged device", []string{"node late", device, "damaged"}, "nodectl device replace", seal...)
	if err := os.Remove(device); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(m.data, "identity"), []byte("{"), 0o600); err != nil {
		t.Fatal(err)
	}
	m.refused("a damaged identity", []string{"node late", `"identity" is damaged`}, "nodectl cluster remove late", seal...)
}

// Errors of the operating system are no reason to delete a node or a device, and the hints say
// something else. If a node really cannot be kept, the hint tells to give its successor another
// address, since a join with the old one is refused.
func TestTheMachinesTroubleCostsNoNode(t *testing.T) {
	cfg := &settings.Config{Name: "late", Dir: "/data", Device: "soft:/device"}
	open := func(cause error) error { return &fs.PathError{Op: "open", Path: "/data/members", Err: cause} }
	for cause, way := range map[syscall.Errno]string{
		syscall.EROFS: "read-write", syscall.ENOSPC: "free up space", syscall.EDQUOT: "quota", syscall.EIO: "disk is failing", syscall.EMFILE: "LimitNOFILE",
		syscall.ENFILE: "file-max", syscall.ENOMEM: "memory", syscall.EACCES: "owner", syscall.EPERM: "owner", syscall.ENOTDIR: "restore the directory",
		syscall.EISDIR: "restore the file", syscall.ENODEV: "supports mmap", syscall.ENOENT: "mount", syscall.EADDRNOTAVAIL: "address of this machine",
	} {
		device := &hsm.Error{Op: "open", Err: fmt.Errorf("%w: %w", hsm.ErrStorage, open(cause))}
		for what, err := range map[string]error{
			"node": daemon.WithStartHint(cfg, open(cause)), "device": daemon.WithStartHint(cfg, localdevice.WithDeviceHint(cfg, device)),
		} {
			said := new(cli.App).HintFor(err)
			if !strings.Contains(said, way) || strings.Contains(said, "remove") || strings.Contains(said, "replace") {
				t.Errorf("%s, %v: %q", what, cause, said)
			}
		}
	}
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for name, setting := range map[string]*string{"listen": &cfg.Listen, "api-listen": &cfg.APIListen, "transit-listen": &cfg.TransitListen} {
		*setting = taken.Addr().String()
		err := node.Config{Listen: cfg.Listen, APIListen: cfg.APIListen, TransitListen: cfg.TransitListen}.Available()
		if said := new(cli.App).HintFor(daemon.WithStartHint(cfg, err)); !strings.Contains(said, "the "+name+" setting") {
			t.Errorf("the port of %s is taken: %q", name, said)
		}
		*setting = ""
	}
	copied := daemon.WithStartHint(cfg, &node.RolledBackError{})
	if said := new(cli.App).HintFor(copied); !strings.Contains(said, "cluster remove late") || !strings.Contains(said, "an empty data directory") {
		t.Errorf("an old copy: %q", said)
	}
}

// A first start that fails because of an address or the socket leaves nothing behind.
func TestAFirstStartThatFailsLeavesNothing(t *testing.T) {
	m := newMachine(t)
	seal := []string{"--seal-source", m.newSeal("seal")}
	taken, err := net.Listen("tcp", m.listen)
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	path := filepath.Join(m.dir, "answers")
	socket, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	fresh := filepath.Join(m.dir, "fresh", "data")
	for what, more := range map[string][]string{
		"address already in use":          nil,
		"for the API":                     {"--listen", "127.0.0.1:0", "--advertise", "127.0.0.1:1", "--api-listen", m.listen},
		"another process is listening":    {"--listen", "127.0.0.1:0", "--advertise", "127.0.0.1:1", "--socket", path},
		"longer than":                     {"--listen", "127.0.0.1:0", "--advertise", "127.0.0.1:1", "--socket", "/" + strings.Repeat("x", 120)},
		"no such file or directory":       {"--listen", "127.0.0.1:0", "--advertise", "127.0.0.1:1", "--socket", "/none/socket"},
		"cannot assign requested address": {"--listen", "192.0.2.1:7400"},
	} {
		m.refused(what, []string{"node late", what}, "", append(append(seal, "--dir", fresh), more...)...)
		if _, err := os.Stat(filepath.Dir(fresh)); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s: something was made: %v", what, err)
			os.RemoveAll(filepath.Dir(fresh))
		}
	}
}

// If a node's API has a separate address, a client that asks at the other one is told so.
func TestAClientAtThePortForNodesIsToldSo(t *testing.T) {
	m := newMachine(t)
	separate := proctest.FreeAddress(t)
	m.start("--seal-source", m.newSeal("seal"), "--api-listen", separate)
	gone := proctest.FreeAddress(t)
	ask := func(addresses ...string) error {
		c, err := client.New(client.Config{Addresses: addresses, Members: []string{strings.Repeat("ab", 32)}})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		_, err = c.Do(t.Context(), api.HealthState, nil, nil)
		return err
	}
	for _, c := range []struct {
		addresses []string
		told      bool
	}{{[]string{m.listen}, true}, {[]string{gone, m.listen}, true}, {[]string{gone}, false}, {[]string{separate}, false}} {
		err := ask(c.addresses...)
		if way := new(cli.App).HintFor(err); strings.Contains(way, "api-listen") != c.told {
			t.Errorf("%v: %v, and the hint is %q", c.addresses, err, way)
		}
	}
	w := clustercmd.NodeProbe{Endpoint: api.Endpoint{Address: m.listen}, Err: ask(m.listen), Connects: true}
	if s := w.ExplainFailure(); !strings.Contains(s.Fix, "api-listen") {
		t.Errorf("cluster diagnose says %q, and to mend it %q", s.Seen, s.Fix)
	}
}
