//go:build unix

package helper_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/internal/helper"
)

// The requests that the tests' helpers know. Any other request is returned unchanged.
const (
	askPID     = "pid"
	askHang    = "hang"
	askCrash   = "crash"
	askExit    = "exit"    // after a message without a newline
	askRemains = "remains" // what is left of the previous request and answer
	askSeen    = "seen"    // what the process inherited
	askWait    = "wait "   // until the test releases the named pipe at the path after it
)

const startsFile = "KEYCUSTODIAN_TEST_STARTS" // the file gets a byte for each start

func init() {
	helper.Register("test", func() helper.Handler { return new(service).handle })
	helper.Register("broken", func() helper.Handler {
		count()
		os.Exit(7)
		return nil
	})
}

func count() {
	if path := os.Getenv(startsFile); path != "" {
		file, err := os.OpenFile(path, os.O_APPEND|os.O_WRONLY|os.O_CREATE, 0o600)
		if err == nil {
			file.Write([]byte{1})
			file.Close()
		}
	}
}

type service struct {
	mu   sync.Mutex
	last [][]byte // kept although a handler must not
}

func (s *service) handle(request []byte) []byte {
	if path, waits := strings.CutPrefix(string(request), askWait); waits {
		pipe, err := os.Open(path) // returns once the test has opened the file too
		if err != nil {
			return []byte(err.Error())
		}
		io.Copy(io.Discard, pipe)
		pipe.Close()
		return request
	}
	switch string(request) {
	case askPID:
		return []byte(strconv.Itoa(os.Getpid()))
	case askHang:
		select {}
	case askExit:
		os.Stderr.WriteString("out of memory")
		os.Exit(1)
	case askCrash:
		syscall.Kill(os.Getpid(), syscall.SIGSEGV)
		select {}
	case askSeen:
		return seen()
	case askRemains:
		s.mu.Lock()
		defer s.mu.Unlock()
		return bytes.Join(s.last, nil)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	answer := bytes.Clone(request)
	s.last = [][]byte{request, answer}
	return answer
}

// seen returns a line for each descriptor, variable and argument.
func seen() []byte {
	var out bytes.Buffer
	entries, _ := os.ReadDir("/proc/self/fd")
	for _, e := range entries {
		target, err := os.Readlink("/proc/self/fd/" + e.Name())
		if err != nil || strings.HasPrefix(target, "anon_inode:") || strings.HasPrefix(target, "/sys/") || strings.HasSuffix(target, "/fd") {
			continue // those of the runtime, and this listing
		}
		fmt.Fprintln(&out, "fd", target)
	}
	for _, v := range os.Environ() {
		fmt.Fprintln(&out, "env", v)
	}
	fmt.Fprintln(&out, "args", os.Args)
	return out.Bytes()
}

// TestMain also runs the parent process that a test kills.
func TestMain(m *testing.M) {
	if os.Getenv("KEYCUSTODIAN_TEST_PARENT") != "" {
		h, err := helper.New(helper.Options{Service: "test"})
		if err == nil {
			var pid []byte
			pid, err = h.Call(context.Background(), []byte(askPID))
			fmt.Println(string(pid))
		}
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		h.Call(context.Background(), []byte(askHang))
		os.Exit(0)
	}
	os.Exit(m.Run())
}

func open(t testing.TB, service string) *helper.Helper {
	t.Helper()
	h, err := helper.New(helper.Options{Service: service, Environment: []string{startsFile}, Stderr: io.Discard})
	must(t, err)
	t.Cleanup(func() { h.Close() })
	return h
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// pause stops a helper, and returns when all its threads have stopped: until then it
// may still answer.
func pause(t testing.TB, pid int) {
	t.Helper()
	must(t, syscall.Kill(pid, syscall.SIGSTOP))
	var status syscall.WaitStatus
	if _, err := syscall.Wait4(pid, &status, syscall.WUNTRACED, nil); err != nil || !status.Stopped() {
		t.Fatalf("the helper did not stop: %v, status %#x", err, status)
	}
}

func pidOf(t testing.TB, h *helper.Helper) int {
	t.Helper()
	answer, err := h.Call(t.Context(), []byte(askPID))
	must(t, err)
	pid, err := strconv.Atoi(string(answer))
	must(t, err)
	return pid
}

// hangTimeout only ends tests that hang.
const hangTimeout = 5 * time.Minute

// eventually polls.
func eventually(t testing.TB, what string, done func() bool) {
	t.Helper()
	for deadline := time.Now().Add(hangTimeout); !done(); <-time.After(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("never: %s", what)
		}
	}
}

// receive returns the next value of a channel.
func receive[T any](t testing.TB, from <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-from:
	case <-time.After(hangTimeout):
		t.Fatal("a call does not end")
	}
	return value
}

// hold starts a call, and returns when the helper has begun to work on its request. The helper
// answers after release. result gets the error of the call.
func hold(t testing.TB, call func(request []byte) ([]byte, error)) (result <-chan error, release func()) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "pipe")
	must(t, syscall.Mkfifo(path, 0o600))
	errs := make(chan error, 1)
	go func() {
		_, err := call([]byte(askWait + path))
		errs <- err
	}()
	var pipe *os.File
	eventually(t, "the request reaches the helper", func() bool {
		if len(errs) > 0 {
			t.Fatalf("the call ended before the helper worked on it: %v", <-errs)
		}
		pipe, _ = os.OpenFile(path, os.O_WRONLY|syscall.O_NONBLOCK, 0) // fails while nobody reads
		return pipe != nil
	})
	release = func() { pipe.Close() }
	t.Cleanup(release)
	return errs, release
}

// callDeadline is a context whose timeout begins when a call has its process, and watches the
// context with context.AfterFunc. On a busy machine, an ordinary timeout may end before that.
type callDeadline struct {
	context.Context
	timer   *time.Timer
	timeout time.Duration
}

func newCallDeadline(t testing.TB, timeout time.Duration) context.Context {
	ctx, cancel := context.WithCancel(t.Context())
	return callDeadline{ctx, time.AfterFunc(hangTimeout, cancel), timeout}
}

func (c callDeadline) AfterFunc(f func()) (stop func() bool) {
	c.timer.Reset(c.timeout)
	return context.AfterFunc(c.Context, f)
}

func (c callDeadline) Err() error {
	if c.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

// Value hides the inner context, so that package context calls AfterFunc.
func (callDeadline) Value(any) any { return nil }

// gone waits until a process has ended. A process without a waiting parent may stay a zombie.
func gone(t testing.TB, pid int) {
	t.Helper()
	eventually(t, "the end of the helper", func() bool {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		return err != nil || strings.Contains(string(stat), ") Z ")
	})
}

// Each request gets its own answer, whatever the order and size.
func TestCalls(t *testing.T) {
	h := open(t, "test")
	hanging, cancel := context.WithCancel(t.Context())
	hung := make(chan error, 1)
	go func() {
		_, err := h.Call(hanging, []byte(askHang))
		hung <- err
	}()
	var all sync.WaitGroup
	for i := range 8 {
		all.Go(func() {
			for n := range 50 {
				request := bytes.Repeat([]byte{byte(i), byte(n)}, 1+n*n*7)
				answer, err := h.Call(t.Context(), request)
				if err != nil || !bytes.Equal(answer, request) {
					t.Errorf("%d bytes: got %d, %v", len(request), len(answer), err)
				}
			}
		})
	}
	all.Wait()
	for _, n := range []int{0, 1, helper.MaxFrame} {
		answer, err := h.Call(t.Context(), make([]byte, n))
		if err != nil || len(answer) != n {
			t.Errorf("%d bytes: got %d, %v", n, len(answer), err)
		}
	}
	if _, err := h.Call(t.Context(), make([]byte, helper.MaxFrame+1)); !errors.Is(err, helper.ErrNotSent) {
		t.Errorf("too long: %v", err)
	}
	cancel()
	if err := receive(t, hung); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	if _, err := helper.New(helper.Options{Service: "nobody's"}); err == nil {
		t.Error("New accepts a service that is not registered")
	}
}

// A call that outlives its context kills the process and all its other calls. The next
// call starts a new process.
func TestDeadline(t *testing.T) {
	h := open(t, "test")
	pid := pidOf(t, h)
	other, _ := hold(t, func(request []byte) ([]byte, error) { return h.Call(t.Context(), request) })
	if _, err := h.Call(newCallDeadline(t, 20*time.Millisecond), []byte(askHang)); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("got %v", err)
	}
	for range 20 { // these may also end while the next process starts
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		_, err := h.Call(ctx, []byte(askHang))
		cancel()
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("got %v", err)
		}
	}
	if err := receive(t, other); !errors.Is(err, helper.ErrDied) || errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("the other call: %v", err)
	}
	gone(t, pid)
	if again := pidOf(t, h); again == pid { // a killed process does not count as a crash
		t.Error("the process was not replaced")
	}
}

// A stopped process does not even read the request.
func TestStopped(t *testing.T) {
	h := open(t, "test")
	pid := pidOf(t, h)
	pause(t, pid)
	ctx := newCallDeadline(t, 50*time.Millisecond)
	ended := make(chan error, 1)
	go func() {
		_, err := h.Call(ctx, make([]byte, helper.MaxFrame))
		ended <- err
	}()
	if err := receive(t, ended); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v", err)
	}
	gone(t, pid)
	pidOf(t, h)
}

// After a crash every running call gets an error, and the next call works.
func TestCrash(t *testing.T) {
	h := open(t, "test")
	pid := pidOf(t, h)
	other, _ := hold(t, func(request []byte) ([]byte, error) { return h.Call(t.Context(), request) })
	_, err := h.Call(t.Context(), []byte(askCrash))
	if !errors.Is(err, helper.ErrDied) || !strings.Contains(err.Error(), "helper test") {
		t.Errorf("got %v", err)
	}
	if err := receive(t, other); !errors.Is(err, helper.ErrDied) {
		t.Errorf("the other call: %v", err)
	}
	if pidOf(t, h) == pid {
		t.Error("the process was not replaced")
	}
}

// A helper that always crashes is soon not started again for a while, and calls fail at once.
func TestCrashLoop(t *testing.T) {
	testtier.Long(t)
	for _, service := range []string{"broken", "test"} {
		t.Run(service, func(t *testing.T) {
			starts := filepath.Join(t.TempDir(), "starts")
			t.Setenv(startsFile, starts)
			h := open(t, service)
			var loop *helper.CrashError
			calls, began := 0, time.Now()
			var lastCall time.Time
			for ; loop == nil; calls++ {
				lastCall = time.Now()
				_, err := h.Call(t.Context(), []byte(askCrash))
				if calls > 10 || err == nil || service == "broken" && !errors.Is(err, helper.ErrNotSent) {
					t.Fatalf("call %d: %v", calls, err)
				}
				errors.As(err, &loop)
			}
			// It is four crashes, unless the machine is so busy that a whole pause passes between two calls.
			if loop.Crashes < 4 || loop.Crashes != calls-1 || loop.Pause <= 0 || loop.Service != service ||
				!errors.Is(loop, helper.ErrNotSent) || loop.Last == nil {
				t.Errorf("%+v", loop)
			}
			if waited := time.Since(began); waited < 700*time.Millisecond { // the pauses are 100, 200 and 400 ms
				t.Errorf("four starts within %v", waited)
			}
			for n, pauseEnds := 0, lastCall.Add(loop.Pause); n < 1000; n++ {
				_, err := h.Call(t.Context(), nil)
				content, _ := os.ReadFile(starts)
				if time.Now().After(pauseEnds) {
					break
				}
				if !errors.As(err, &loop) || service == "broken" && len(content) != calls-1 {
					t.Fatalf("after %d starts: %v", len(content), err)
				}
			}
			eventually(t, "it is tried again", func() bool {
				_, err := h.Call(t.Context(), nil)
				return !errors.As(err, &loop)
			})
		})
	}
}

// The child has only the named environment variables, five descriptors and its name.
func TestInherits(t *testing.T) {
	t.Setenv(startsFile, "")
	t.Setenv("KEYCUSTODIAN_TEST_PIN", "648219")
	secrets, err := os.Create(filepath.Join(t.TempDir(), "secrets"))
	must(t, err)
	defer secrets.Close()
	// Without close-on-exec, as C code opens files.
	leaked, err := syscall.Open(secrets.Name(), syscall.O_RDONLY, 0)
	must(t, err)
	defer syscall.Close(leaked)
	h := open(t, "test")
	answer, err := h.Call(t.Context(), []byte(askSeen))
	must(t, err)
	lines := strings.Split(strings.TrimSpace(string(answer)), "\n")
	got := slices.DeleteFunc(slices.Clone(lines), func(l string) bool {
		return strings.HasPrefix(l, "fd socket:") || strings.HasPrefix(l, "fd pipe:") || l == "fd /dev/null"
	})
	want := []string{"env GOTRACEBACK=none", "env " + startsFile + "=", "args [keycustodian-helper:test]"}
	if runtime.GOOS == "linux" && !slices.Equal(got, want) {
		t.Errorf("it inherited %q", got)
	}
	if n := len(lines) - len(got); n > 5 { // the standard ones, the parent's, and that of this call
		t.Errorf("%d descriptors in %q", n, lines)
	}
}

// A host that names GOTRACEBACK does not get registers, and what is in them, into its log.
func TestTracebackStaysOff(t *testing.T) {
	t.Setenv("GOTRACEBACK", "system")
	h, err := helper.New(helper.Options{Service: "test", Environment: []string{"GOTRACEBACK"}})
	must(t, err)
	defer h.Close()
	answer, err := h.Call(t.Context(), []byte(askSeen))
	must(t, err)
	if !strings.Contains(string(answer), "env GOTRACEBACK=none\n") {
		t.Errorf("it inherited %q", answer)
	}
}

// The request that a handler received and the answer that it returned are wiped.
func TestWipes(t *testing.T) {
	h := open(t, "test")
	_, err := h.Call(t.Context(), []byte("a PIN 648219"))
	must(t, err)
	eventually(t, "wiped", func() bool {
		remains, err := h.Call(t.Context(), []byte(askRemains))
		must(t, err)
		return len(remains) == 24 && bytes.Count(remains, []byte{0}) == 24
	})
}

// A helper dies with its parent, even during a call, but not by a signal that is meant
// for all processes.
func TestDiesWithItsParent(t *testing.T) {
	self, err := os.Executable()
	must(t, err)
	parent := exec.Command(self)
	parent.Env = append(os.Environ(), "KEYCUSTODIAN_TEST_PARENT=1")
	parent.Stderr = os.Stderr
	out, err := parent.StdoutPipe()
	must(t, err)
	must(t, parent.Start())
	line, err := io.ReadAll(io.LimitReader(out, 3))
	must(t, err)
	for b := make([]byte, 1); ; { // until the end of the line
		if _, err := out.Read(b); err != nil || b[0] == '\n' {
			break
		}
		line = append(line, b[0])
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(line)))
	must(t, err)
	for _, s := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT, syscall.SIGHUP, syscall.SIGPIPE} {
		must(t, syscall.Kill(pid, s))
	}
	must(t, parent.Process.Kill())
	_ = parent.Wait()
	gone(t, pid)
}

func TestSignalsOfAllAreIgnored(t *testing.T) {
	h := open(t, "test")
	pid := pidOf(t, h)
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	must(t, err)
	_, mask, _ := strings.Cut(string(status), "\nSigIgn:\t")
	ignored, err := strconv.ParseUint(mask[:min(16, len(mask))], 16, 64)
	must(t, err)
	for _, s := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT, syscall.SIGHUP} {
		if ignored&(1<<(s-1)) == 0 { // a busy machine delivers a signal late
			t.Errorf("signal %v is not ignored", s)
		}
		must(t, syscall.Kill(pid, s))
	}
	if again := pidOf(t, h); again != pid {
		t.Error("a signal ended it")
	}
}

// Close ends running calls, and leaves no process and no goroutine.
func TestClose(t *testing.T) {
	before := runtime.NumGoroutine()
	h := open(t, "test")
	pid := pidOf(t, h)
	under, _ := hold(t, func(request []byte) ([]byte, error) { return h.Call(t.Context(), request) })
	must(t, h.Close())
	must(t, h.Close())
	if err := receive(t, under); !errors.Is(err, helper.ErrClosed) {
		t.Errorf("got %v", err)
	}
	if _, err := h.Call(t.Context(), nil); !errors.Is(err, helper.ErrClosed) {
		t.Errorf("got %v", err)
	}
	gone(t, pid)
	eventually(t, "no goroutine more than before", func() bool { return runtime.NumGoroutine() <= before })
}

// BenchmarkCall measures one small request from one caller: the cost of a helper compared
// with calling its handler directly.
func BenchmarkCall(b *testing.B) {
	h := open(b, "test")
	request := binary.BigEndian.AppendUint64(nil, 7)
	ctx, cancel := context.WithTimeout(b.Context(), time.Hour)
	defer cancel()
	for b.Loop() {
		if _, err := h.Call(ctx, request); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkCallsAtOnce measures the same with eight callers, and BenchmarkCallsTogether
// with eight callers that use CallTogether.
func BenchmarkCallsAtOnce(b *testing.B)   { benchmarkCalls(b, (*helper.Helper).CallFor) }
func BenchmarkCallsTogether(b *testing.B) { benchmarkCalls(b, (*helper.Helper).CallTogether) }

func benchmarkCalls(b *testing.B, call func(*helper.Helper, context.Context, time.Duration, []byte, func([]byte, error)) ([]byte, error)) {
	h := open(b, "test")
	request := binary.BigEndian.AppendUint64(nil, 7)
	const callers = 8
	b.SetParallelism((callers + runtime.GOMAXPROCS(0) - 1) / runtime.GOMAXPROCS(0))
	b.RunParallel(func(p *testing.PB) {
		for p.Next() {
			if _, err := call(h, b.Context(), forever, request, nil); err != nil {
				b.Error(err)
			}
		}
	})
}
