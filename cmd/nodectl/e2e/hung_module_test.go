//go:build pkcs11 && linux

package e2e

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// hungModule is a copy of a PKCS #11 module with its own token, which can deadlock. See hsm/pkcs11/testdata/trouble.c.
type hungModule struct {
	t         *testing.T
	dir, path string
}

// newHungModule copies the module library, and makes its first call of function deadlock.
func newHungModule(t *testing.T, library []byte, function string) hungModule {
	dir := t.TempDir()
	m := hungModule{t, dir, filepath.Join(dir, "trouble.so")}
	for name, content := range map[string]string{
		"trouble.so": string(library), "trouble.so.trouble": function + " deadlock",
		"softhsm2.conf": "directories.tokendir = " + dir, "pin": "27182818",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	create := m.command("softhsm2-util", "--init-token", "--free", "--label", "a", "--pin", "27182818", "--so-pin", "31415926")
	if out, err := create.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return m
}

func (m hungModule) command(program string, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(m.t.Context(), proctest.SettleTime)
	m.t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir, cmd.Env = m.dir, []string{"HOME=" + m.dir, "SOFTHSM2_CONF=" + m.dir + "/softhsm2.conf"}
	return cmd
}

// device returns the command "nodectl device ARGS" for the token, with this timeout in its URI.
func (m hungModule) device(args, timeout string) *exec.Cmd {
	uri := "pkcs11:token=a?module-path=" + m.path + "&timeout=" + timeout +
		"&initialised=yes&pin-source=file:" + m.dir + "/pin"
	// If the tests run in the background of a shell, they inherit an ignored SIGINT, unlike a command in a terminal.
	words := []string{"--default-signal=INT", proctest.Program(m.t, "nodectl"), "device", "--device", uri}
	return m.command("env", slices.Insert(words, 3, strings.Fields(args)...)...)
}

// A command whose module hangs fails with the names of the module and of the call, or can be interrupted before that.
func TestAHungModuleDoesNotHangACommand(t *testing.T) {
	testtier.Programs(t, "gcc", "softhsm2-util")
	t.Parallel()
	headers, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/miekg/pkcs11").Output()
	if err != nil {
		t.Fatal(err)
	}
	built := filepath.Join(t.TempDir(), "trouble.so")
	if out, err := exec.Command("gcc", "-shared", "-fPIC", "-I", strings.TrimSpace(string(headers)), "-o", built,
		"../../../hsm/pkcs11/testdata/trouble.c", "-ldl").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	library, err := os.ReadFile(built)
	if err != nil {
		t.Fatal(err)
	}

	const enroll = "enroll --scratch --out enrolment.json --types ecdsa-p256,ecdsa-p384"
	for _, c := range []struct{ args, function, call string }{
		{"info", "C_Initialize", "C_Initialize"},
		{"doctor", "C_Sign", "C_Sign"}, // in the test of a key type
		{"init", "C_Sign", "C_Sign"},
		{enroll, "C_Login", "C_Login"},
		{enroll, "C_DeriveKey", "C_DeriveKey"},
	} {
		t.Run(strings.Fields(c.args)[0]+" in "+c.function, func(t *testing.T) {
			t.Parallel()
			m := newHungModule(t, library, c.function)
			out, err := m.device(c.args, "3s").CombinedOutput()
			var exit *exec.ExitError
			if !errors.As(err, &exit) || exit.ExitCode() != 1 {
				t.Errorf("the command ended with %v, want status 1", err)
			}
			if text := string(out); !strings.Contains(text, "module "+m.path) || !strings.Contains(text, c.call) {
				t.Errorf("the output does not name the module and %s:\n%s", c.call, out)
			}
		})
	}

	for _, c := range []struct {
		args, function string
		repeat         bool // the first interrupt starts a cleanup, which hangs too
	}{{"info", "C_Initialize", false}, {enroll, "C_DeriveKey", true}} {
		t.Run("interrupt in "+c.function, func(t *testing.T) {
			t.Parallel()
			m := newHungModule(t, library, c.function)
			cmd := m.device(c.args, "1h")
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			exited := make(chan struct{})
			go func() { cmd.Wait(); close(exited) }()
			proctest.Eventually(t, "the module hangs", func(context.Context) error {
				if _, err := os.Stat(m.path + ".trouble"); err == nil && proctest.IsOpen(exited) {
					return errors.New("the function has not been called")
				}
				return nil
			})
			if !proctest.IsOpen(exited) {
				t.Fatalf("the command ended by itself: %v", cmd.ProcessState)
			}
			for proctest.IsOpen(exited) {
				cmd.Process.Signal(os.Interrupt)
				if !c.repeat {
					<-exited
				}
				time.Sleep(50 * time.Millisecond)
			}
			if state := cmd.ProcessState; state.Success() || state.String() == "signal: killed" {
				t.Errorf("the command ended with %v, want an interruption", state)
			}
		})
	}
}
