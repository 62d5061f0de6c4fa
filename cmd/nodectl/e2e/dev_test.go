package e2e

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
)

// realBinary returns nodectl as users run it.
func realBinary(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("builds and runs real processes")
	}
	return proctest.Program(t, "nodectl")
}

func alive(pid int) bool { return syscall.Kill(pid, 0) == nil }

// A development cluster from the first deal to a replaced device, only with nodectl commands.
// All parts use one cluster, one after the other. The scripts expect that its leader stays, so
// this test does not run in parallel with those that keep the processors busy.
func TestDev(t *testing.T) {
	testtier.Programs(t, "openssl")
	program := realBinary(t)
	var d *proctest.Dev
	t.Cleanup(func() { // runs after dev has exited
		if d != nil && strings.Contains(d.Stderr.String(), "have not accepted") {
			t.Errorf("dev did not accept its own members:\n%s", &d.Stderr)
		}
	})
	d = proctest.StartDev(t, program, filepath.Join(t.TempDir(), "d"))
	s := proctest.NewSecretSearch(t)
	s.AddSeal(d.Path("seal/1"), "")
	t.Run("openssl verifies what nodectl signed", func(t *testing.T) { testscript.Run(t, withCluster(t, d, "testdata/dev")) })
	t.Run("a node joins late", func(t *testing.T) { scripts(t, d, "testdata/dev_alone") }) // when it leaves, all others must refresh
	t.Run("a killed node is started again by its configuration", func(t *testing.T) { killed(t, d) })
	t.Run("a deleted device comes back with its keys", func(t *testing.T) { replaced(t, d) })
	t.Run("a node is resealed with its device", func(t *testing.T) { resealed(t, d) })
	t.Run("what a node needs is its own", func(t *testing.T) { refused(t, d) })
	t.Run("it ends whole and resumes", func(t *testing.T) { resumed(t, d) })
	t.Run("its folder can be copied and moved", func(t *testing.T) { movedFolder(t, d) })
	t.Run("no secret lies elsewhere", func(*testing.T) { d.CheckSecrets(s) })
}

// resealed changes a node's seal secret. The later restart of the cluster proves it, because it
// starts node-1 with the new secret.
func resealed(t *testing.T, d *proctest.Dev) {
	next := filepath.Join(t.TempDir(), "next")
	if err := devcmd.GenerateSealFile(next); err != nil {
		t.Fatal(err)
	}
	d.Must("--addr", "unix:"+d.Path("node-1/socket"), "device", "reseal", "--present", "file:"+d.Path("seal/1"), "--new", "file:"+next)
	if err := os.Rename(next, d.Path("seal/1")); err != nil {
		t.Fatal(err)
	}
}

// scripts runs the scripts in dir one after the other. Parallel subtests of a parallel test would wait behind all other
// tests of the package, while the idle cluster used processor time.
func scripts(t *testing.T, d *proctest.Dev, dir string) {
	testscript.RunT(serialT{t}, withCluster(t, d, dir))
}

// serialT is a [testscript.T] that ignores requests to run in parallel.
type serialT struct{ *testing.T }

func (serialT) Parallel()     {}
func (serialT) Verbose() bool { return testing.Verbose() }

func (t serialT) Run(name string, f func(testscript.T)) {
	t.T.Run(name, func(t *testing.T) { f(serialT{t}) })
}

// withCluster gives the scripts in dir a development cluster, and a program as their nodectl.
func withCluster(t *testing.T, d *proctest.Dev, dir string) testscript.Params {
	folder := t.TempDir()
	if err := os.Symlink(d.Program, filepath.Join(folder, "nodectl")); err != nil {
		t.Fatal(err)
	}
	self, err := os.Executable()
	if err == nil {
		err = os.Symlink(self, filepath.Join(folder, proctest.RouteCommand))
	}
	if err != nil {
		t.Fatal(err)
	}
	return testscript.Params{
		Dir: dir,
		Setup: func(env *testscript.Env) error {
			env.Setenv("PATH", folder+string(os.PathListSeparator)+env.Getenv("PATH"))
			for _, v := range d.Env() {
				name, value, _ := strings.Cut(v, "=")
				env.Setenv(name, value)
			}
			env.Setenv("D", d.Dir)
			for _, name := range []string{"PORT", "OTHER_PORT"} {
				_, port, _ := strings.Cut(proctest.FreeAddress(t), ":")
				env.Setenv(name, port)
			}
			return nil
		},
		Cmds:                map[string]func(*testscript.TestScript, bool, []string){"exit": proctest.ExitCommand},
		RequireExplicitExec: true,
	}
}

func killed(t *testing.T, d *proctest.Dev) {
	before := d.Must("key", "public", "kept")
	pid := d.Pid("node-2")
	syscall.Kill(pid, syscall.SIGKILL)
	d.Eventually("dev says that it has ended", func() bool { return !alive(pid) })
	out, code := d.Nodectl("device", "info", "--node", "node-2")
	if code != 1 || !strings.Contains(out, "nodectl: node node-2: does not respond: ") || !strings.Contains(out, "hint: start the node") {
		t.Errorf("a device whose node is down: exit %d: %s", code, out)
	}
	out, code = d.Nodectl("device", "speed", "--for", "50ms", "--callers", "1")
	if code != 0 || !strings.Contains(out, "skipping the device of node-2: its node does not respond: ") || !strings.Contains(out, " NODE-1  NODE-3") {
		t.Errorf("the speed without a node: exit %d: %s", code, out)
	}
	d.Must("key", "create", "made-without-node-2", "--type", "ecdsa-p256")
	wrapped := wrapElsewhere(t, d, "node-2", "2")
	d.Restart("node-2")
	d.Eventually("node-2 is back", func() bool {
		out, code := d.Nodectl("--addr", "unix:"+d.Path("node-2/socket"), "cluster", "status", "-o", "wide")
		return code == 0 && strings.Contains(out, "node-2, open")
	})
	if again := d.Pid("node-2"); again == pid || !alive(again) {
		t.Errorf("pid %d after %d", again, pid)
	}
	if after := d.Must("key", "public", "kept"); after != before {
		t.Error("the key is another one")
	}
	d.Must("key", "import", "existing/old", wrapped, "--type", "ecdsa-p256", "--usage", "sign,verify")
	d.Must("key", "sign", "existing/old", "--in", wrapped, "--out", d.Path("signature"))
	d.Must("key", "verify", "existing/old", "--in", wrapped, "--sig", d.Path("signature"))
	if out, code := d.Nodectl("key", "import", "existing/again", wrapped, "--type", "ecdsa-p256"); code != 1 ||
		!strings.Contains(out, "this key already exists as existing/old@1") {
		t.Errorf("imported twice: exit %d: %s", code, out)
	}
	d.Must("key", "export", "existing/old", "--out", d.Path("exported"), "--reason", "back")
	content, err := os.ReadFile(d.Path("exported"))
	if err != nil {
		t.Fatal(err)
	}
	if key, err := keyfile.Read(content); err != nil || key.Type != hsm.ECDSAP256 || key.Label != "existing/old@1" || key.Public == nil {
		t.Errorf("the exported file: %+v, %v", key, err)
	}
	if out := d.Must("audit", "-o", "wide"); !strings.Contains(out, "key.export") {
		t.Errorf("no audit record of the export: %s", out)
	}
}

// wrapElsewhere makes and wraps a key outside the cluster, in the device of a node that does
// not run.
func wrapElsewhere(t *testing.T, d *proctest.Dev, node, number string) (path string) {
	t.Helper()
	ctx := t.Context()
	token, err := drivers.Open(ctx, "soft:"+d.Path(node+"/device")+"?seal-source=file:"+d.Path("seal/"+number))
	if err != nil {
		t.Fatal(err)
	}
	defer token.Close()
	pin, err := token.PIN(ctx)
	if err == nil {
		defer pin.Wipe()
		err = token.Login(ctx, pin)
	}
	if err != nil {
		t.Fatal(err)
	}
	const slot = 9000
	if _, err = token.Generate(ctx, slot, hsm.ECDSAP256, hsm.Attributes{}); err != nil {
		t.Fatal(err)
	}
	blob, err := token.Wrap(ctx, slot, "")
	if err == nil {
		err = token.Delete(ctx, slot)
	}
	path = d.Path("existing.blob")
	if err == nil {
		err = os.WriteFile(path, blob, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	return path
}

func replaced(t *testing.T, d *proctest.Dev) {
	syscall.Kill(d.Pid("node-3"), syscall.SIGKILL)
	d.Eventually("node-3 is gone", func() bool { return !alive(d.Pid("node-3")) })
	if err := os.Remove(d.Path("node-3/device")); err != nil {
		t.Fatal(err)
	}
	d.Restart("node-3")
	d.Eventually("node-3 waits for a provision", func() bool {
		out, _ := d.Nodectl("device", "list")
		return regexp.MustCompile(`node-3 +soft +\S+ +blank`).MatchString(out)
	})
	if out := d.Must("cluster", "status"); !strings.Contains(out, "device replace --node node-3") {
		t.Errorf("status does not say what to do: %s", out)
	}
	out := d.Must("device", "replace", "--node", "node-3", "--reason", "its disk died", "--wait")
	if !strings.Contains(out, "success") {
		t.Error(out)
	}
	d.Eventually("every key is back in it", func() bool {
		out, _ := d.Nodectl("key", "show", "kept")
		return strings.Contains(out, "node-3")
	})
}

// refused checks the errors for a second process on one folder, a port in use, a wrong seal
// secret, truncated files and unknown settings. Each error names the cause and what to do, and
// changes nothing.
func refused(t *testing.T, d *proctest.Dev) {
	start := func(change func(string) string) (string, int) {
		content, err := os.ReadFile(d.Path("node-1/config.yaml"))
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(t.TempDir(), "config.yaml")
		if err := os.WriteFile(file, []byte(change(string(content))), 0o600); err != nil {
			t.Fatal(err)
		}
		return d.Nodectl("run", "--config", file)
	}
	elsewhere := func(content string) string {
		return strings.ReplaceAll(content, d.Path("node-1"), t.TempDir())
	}
	for what, c := range map[string]struct {
		change func(string) string
		says   string
		code   int
	}{
		"a second process": {func(c string) string { return c }, "in use by another process", 1},
		"a port in use":    {elsewhere, "address already in use", 1},
		"unknown field":    {func(c string) string { return c + "surprise: 1\n" }, "surprise", 2},
		"truncated config": {func(c string) string { return c[:len(c)/2] }, "", 2},
		"a device in use": {func(c string) string {
			return regexp.MustCompile(`(?m)^(dir|socket|pid-file): .*$`).ReplaceAllString(c, "$1: "+t.TempDir()+"/$1")
		}, "in use", 1},
	} {
		out, code := start(c.change)
		if code != c.code && what != "truncated config" || !strings.Contains(out, c.says) || !strings.Contains(out, "hint: ") {
			t.Errorf("%s: exit %d: %s", what, code, out)
		}
	}
	copied(t, d)
	if out := d.Must("cluster", "status", "-o", "wide"); !strings.Contains(out, "can be replaced") {
		t.Error(out)
	}
}

// copied starts a copy of a running node on another port.
func copied(t *testing.T, d *proctest.Dev) {
	place := t.TempDir()
	if err := cli.CopyLiveDir(filepath.Join(place, "data"), os.DirFS(d.Path("node-1/data"))); err != nil {
		t.Fatal(err)
	}
	ports, err := devcmd.FreePorts(1)
	if err != nil {
		t.Fatal(err)
	}
	for from, change := range map[string]func([]byte) []byte{
		"device": func(c []byte) []byte { return c },
		"config.yaml": func(c []byte) []byte {
			c = bytes.ReplaceAll(c, []byte(d.Path("node-1")), []byte(place))
			return regexp.MustCompile(`(?m)^listen: .*$`).ReplaceAll(c, fmt.Appendf(nil, "listen: 127.0.0.1:%d", ports[0]))
		},
	} {
		content, err := os.ReadFile(d.Path("node-1/" + from))
		if err == nil {
			err = os.WriteFile(filepath.Join(place, from), change(content), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	if out, code := d.Nodectl("run", "--config", filepath.Join(place, "config.yaml")); code != 1 ||
		!strings.Contains(out, "another process with this node's key is running at 127.0.0.1:") {
		t.Errorf("a copy: exit %d: %s", code, out)
	}
}

func resumed(t *testing.T, d *proctest.Dev) {
	// dev does not end nodes that were started by hand.
	for _, node := range []string{"node-2", "node-3"} {
		pid := d.Pid(node)
		syscall.Kill(pid, syscall.SIGTERM)
		d.Eventually(node+" ends in order", func() bool { return !alive(pid) || zombie(pid) })
	}
	first := d.Pid("node-1")
	if code := d.Interrupt(); code != 0 {
		t.Errorf("exit %d: %s", code, d.Stderr.String())
	}
	if alive(first) {
		t.Error("node-1 was left behind")
	}
	again := proctest.StartDev(t, d.Program, d.Dir)
	if out := again.Must("key", "list"); !strings.Contains(out, "kept") {
		t.Errorf("keys are gone: %s", out)
	}
	if out, code := again.Nodectl("dev", "--dir", d.Dir); code != 1 || !strings.Contains(out, "in use") {
		t.Errorf("a second dev: exit %d: %s", code, out)
	}
	// dev also ends a node that hangs.
	pids := []int{again.Pid("node-1"), again.Pid("node-2"), again.Pid("node-3")}
	syscall.Kill(pids[1], syscall.SIGSTOP)
	again.Interrupt()
	for i, pid := range pids {
		if alive(pid) {
			t.Errorf("node-%d was left behind", i+1)
		}
	}
}

// zombie reports whether a process has ended, but its parent has not waited for it yet.
func zombie(pid int) bool {
	content, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return err == nil && bytes.Contains(content, []byte(") Z "))
}

// A node with the wrong seal secret starts sealed. It answers health on its socket, says what
// is missing, and goes on once it gets the right secret.
func TestRunStartsSealed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	program := realBinary(t)
	dir := t.TempDir()
	write := func(name, content string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	right, wrong := write("right", strings.Repeat("ab", 32)), write("wrong", strings.Repeat("cd", 32))
	address := proctest.FreeAddress(t)
	d := &proctest.Dev{T: t, Program: program, Dir: dir}
	write("env", "")
	socket := filepath.Join(dir, "s")
	serve := func(seal string) *exec.Cmd {
		c := exec.Command(program, "run", "--name", "a", "--dir", filepath.Join(dir, "data"), "--listen", address, "--seal-source", seal, "--socket", socket)
		if err := c.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			c.Process.Kill()
			c.Wait()
		})
		return c
	}
	says := func(what string) func() bool {
		return func() bool {
			out, _ := d.Nodectl("--addr", "unix:"+socket, "cluster", "status", "-o", "wide")
			return strings.Contains(out, what)
		}
	}
	first := serve("file:" + right)
	d.Eventually("it answers", says("in no cluster"))
	first.Process.Signal(syscall.SIGTERM)
	if err := first.Wait(); err != nil {
		t.Errorf("SIGTERM: %v", err)
	}
	if _, err := os.Stat(socket); !os.IsNotExist(err) {
		t.Errorf("the socket is left: %v", err)
	}
	serve("file:" + wrong)
	d.Eventually("it says that it is sealed", says("sealed"))
	d.Nodectl("person", "new", "sam", "--dir", dir, "--no-passphrase")
	if out, code := d.Nodectl("--addr", "unix:"+socket, "node", "prepare", "--operator", d.Path("sam.person")); code != 3 {
		t.Errorf("preparing a sealed node: exit %d: %s", code, out)
	}
	if out, code := d.Nodectl("--addr", "unix:"+socket, "seal", "enter", "--source", "file:"+wrong); code != 3 {
		t.Errorf("the wrong secret: exit %d: %s", code, out)
	}
}
