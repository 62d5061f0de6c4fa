package proctest

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

// Dev is a running nodectl dev.
type Dev struct {
	T            *testing.T
	Program, Dir string
	command      *exec.Cmd
	out, Stderr  bytes.Buffer
	done         chan struct{}
	output       transcript // output of nodectl
}

// StartDev starts nodectl dev and waits until it is ready. It ends with the test.
func StartDev(t *testing.T, program, dir string, args ...string) *Dev {
	t.Helper()
	d := &Dev{T: t, Program: program, Dir: dir, done: make(chan struct{})}
	d.command = exec.Command(program, append([]string{"dev", "--dir", dir}, args...)...)
	pipe, err := d.command.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	d.command.Stderr = &d.Stderr
	if err := d.command.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { // otherwise nodes that end later would write into a folder that is being removed
		d.command.Process.Signal(syscall.SIGINT)
		select {
		case <-d.done:
		case <-time.After(SettleTime):
			d.command.Process.Signal(syscall.SIGKILL)
			<-d.done
		}
	})
	ready := make(chan struct{})
	go func() {
		defer close(d.done)
		line := make([]byte, 4096)
		for {
			n, err := pipe.Read(line)
			d.out.Write(line[:n])
			if ready != nil && strings.Contains(d.out.String(), "/env\n") {
				close(ready)
				ready = nil
			}
			if err != nil {
				break
			}
		}
		d.command.Wait()
	}()
	select {
	case <-ready:
	case <-d.done:
		t.Fatalf("dev ended: %s", d.Stderr.String())
	case <-time.After(SettleTime):
		t.Fatalf("dev is not ready in %v", SettleTime)
	}
	return d
}

// Interrupt interrupts dev, waits for its end, and returns the exit code.
func (d *Dev) Interrupt() int {
	d.T.Helper()
	d.command.Process.Signal(syscall.SIGINT)
	select {
	case <-d.done:
	case <-time.After(SettleTime):
		d.T.Fatal("dev does not end")
	}
	return d.command.ProcessState.ExitCode()
}

// Env returns the variables that D/env sets.
func (d *Dev) Env() []string {
	d.T.Helper()
	content, err := os.ReadFile(filepath.Join(d.Dir, "env"))
	if err != nil {
		d.T.Fatal(err)
	}
	var env []string
	for line := range strings.Lines(string(content)) {
		env = append(env, strings.Trim(strings.TrimPrefix(strings.TrimSpace(line), "export "), "'"))
	}
	return env
}

// Nodectl runs a command, and returns its whole output and its exit code.
func (d *Dev) Nodectl(args ...string) (string, int) {
	d.T.Helper()
	c := exec.Command(d.Program, args...)
	c.Env = append(os.Environ(), d.Env()...)
	out, err := c.CombinedOutput()
	var ended *exec.ExitError
	if err != nil && !errors.As(err, &ended) {
		d.T.Fatal(err)
	}
	d.output.keep(string(out))
	return string(out), c.ProcessState.ExitCode()
}

// Must runs nodectl and returns its output. It fails the test if nodectl fails.
func (d *Dev) Must(args ...string) string {
	d.T.Helper()
	out, code := d.Nodectl(args...)
	if code != 0 {
		d.T.Fatalf("nodectl %s: exit %d: %s", strings.Join(args, " "), code, out)
	}
	return out
}

// MustJSON runs nodectl with -o json, and decodes its stdout into result. Unlike [Dev.Must], it ignores stderr, to
// which a slow command prints its progress.
func (d *Dev) MustJSON(result any, args ...string) {
	d.T.Helper()
	c := exec.Command(d.Program, append(args, "-o", "json")...)
	c.Env = append(os.Environ(), d.Env()...)
	var stderr strings.Builder
	c.Stderr = &stderr
	out, err := c.Output()
	d.output.keep(string(out) + stderr.String())
	if err == nil {
		err = json.Unmarshal(out, result)
	}
	if err != nil {
		d.T.Fatalf("nodectl %s: %v: %s", strings.Join(args, " "), err, stderr.String())
	}
}

func (d *Dev) Path(name string) string { return filepath.Join(d.Dir, name) }

func (d *Dev) Pid(node string) int {
	d.T.Helper()
	content, err := os.ReadFile(d.Path(node + "/pid"))
	if err != nil {
		d.T.Fatal(err)
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(content)))
	if err != nil {
		d.T.Fatal(err)
	}
	return pid
}

// Eventually waits until is returns true.
func (d *Dev) Eventually(what string, is func() bool) {
	d.T.Helper()
	limit := time.Now().Add(SettleTime)
	for began := time.Now(); !is(); began = time.Now() {
		if time.Now().After(limit) {
			d.T.Fatalf("not within %v: %s", SettleTime, what)
		}
		time.Sleep(pauseAfter(time.Since(began)))
	}
}

// Restart starts a node with its configuration, as a person would. The node ends with the test.
func (d *Dev) Restart(node string) *exec.Cmd {
	d.T.Helper()
	c := exec.Command(d.Program, "run", "--config", d.Path(node+"/config.yaml"))
	log, err := os.Create(filepath.Join(d.T.TempDir(), "log"))
	if err != nil {
		d.T.Fatal(err)
	}
	defer log.Close()
	c.Stdout, c.Stderr = log, log
	if err := c.Start(); err != nil {
		d.T.Fatal(err)
	}
	d.T.Cleanup(func() {
		c.Process.Kill()
		c.Wait()
	})
	return c
}
