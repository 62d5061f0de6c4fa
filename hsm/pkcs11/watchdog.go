//go:build pkcs11

package pkcs11

import (
	"bytes"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file runs in the helper process, and detects a module that hangs. The parent's time limit applies to a whole
// request, which may consist of many calls into the module, and is ten minutes if any of them may be slow. The
// watchdog applies the limit of the call that is actually running, and reports the name of that call.

const (
	// watchdogInterval is how often the watchdog checks for progress.
	watchdogInterval = 100 * time.Millisecond
	// watchdogMargin is added to the parent's time limit for a watched request, so that the watchdog reports first.
	watchdogMargin = 5 * time.Second
)

// isWatched reports whether a kind of request runs under the watchdog. Cryptographic operations do not, because
// switching goroutines would slow them down. They have a short limit, and the operation's name identifies the call.
func isWatched(kind byte) bool { return cryptoHandlers[kind] == nil }

// executeWatched is like execute, but returns respHung if the module hangs. The request then still holds s.mu and
// may resume, so the parent must kill the process.
func (s *service) executeWatched(frame []byte) []byte {
	kind := frame[0]
	frame = bytes.Clone(frame) // a request that resumes must not send the token a wiped PIN or key
	done := make(chan []byte, 1)
	go func() {
		response := s.execute(frame)
		secret.Wipe(frame)
		done <- response
	}()

	ticker := time.NewTicker(watchdogInterval)
	defer ticker.Stop()
	// The helper's only C code is the module and its binding, so the number of cgo calls is a measure of progress.
	cgoCalls, lastProgress := runtime.NumCgoCall(), time.Now()
	for {
		select {
		case response := <-done:
			return response
		case <-ticker.C:
		}
		if current := runtime.NumCgoCall(); current != cgoCalls {
			cgoCalls, lastProgress = current, time.Now()
		} else if hang, hung := describeHang(kind, time.Since(lastProgress), s.callTimeout()); hung {
			return append([]byte{respHung}, hang...)
		}
	}
}

// callTimeout returns the time limit for an ordinary call into the module.
func (s *service) callTimeout() time.Duration {
	if timeout := s.timeout.Load(); timeout != 0 {
		return time.Duration(timeout)
	}
	return DefaultTimeout
}

// describeHang reports whether the running module calls have exceeded their limit, and if so names them. stalled is
// the time since the last call began, and timeout is the limit for an ordinary call. The longest limit applies to
// all of the calls, because a slow one may block the others, but never more than that for the kind of request.
func describeHang(kind byte, stalled, timeout time.Duration) (description string, hung bool) {
	if stalled < timeout {
		return "", false
	}
	calls, limit := runningModuleCalls(), timeout
	for _, call := range calls {
		switch call {
		case "C_GenerateKeyPair", "C_GenerateKey", "C_InitToken":
			limit = max(limit, LongTimeout)
		case "C_FindObjectsInit", "C_FindObjects":
			limit = max(limit, listTimeoutFactor*timeout)
		}
	}
	limit = min(limit, requestTimeout(kind, timeout))
	if len(calls) == 0 || stalled < limit {
		return "", false
	}
	return fmt.Sprintf("%s timed out after %v", strings.Join(calls, " and "), words.Duration(limit)), true
}

// runningModuleCalls returns the sorted names of the module's functions that goroutines are executing. It finds them
// in the goroutines' stacks, which costs the calls themselves nothing. The binding has a method X for each C_X.
func runningModuleCalls() []string {
	const binding = "github.com/miekg/pkcs11."
	stacks := make([]runtime.StackRecord, 2*runtime.NumGoroutine())
	n, ok := runtime.GoroutineProfile(stacks)
	if !ok { // many goroutines have just started, so leave it to the next check
		return nil
	}
	var calls []string
	for _, stack := range stacks[:n] {
		frames := runtime.CallersFrames(stack.Stack())
		for more := true; more; {
			var frame runtime.Frame
			frame, more = frames.Next()
			if method, ok := strings.CutPrefix(frame.Function, binding+"(*Ctx)."); ok {
				name, _, _ := strings.Cut(method, ".") // cgo wraps some calls in a closure, such as Login.func1
				calls = append(calls, "C_"+name)
			} else if frame.Function == binding+"New" {
				calls = append(calls, "loading the library")
			}
		}
	}
	slices.Sort(calls)
	return slices.Compact(calls)
}
