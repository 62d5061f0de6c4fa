//go:build pkcs11

package pkcs11

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/internal/helper"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file connects a Device, in the parent process, to the helper process that runs the module.
//
// Most calls run concurrently. Those that log in or out, reopen the token or wipe it need exclusive access,
// which they get by acquiring all of Device.gate. A method whose name ends in Locked requires that access.
// A token is "lost" when the helper's connection to it has broken. A parameter named op is the name of the
// operation, for error messages.
//
// The helper reports two errors after which a request can be repeated, because it had no effect: errClosed
// if the token is lost or not open yet, and errStale if a cached handle for a key has become invalid.

// Device is a connection to one PKCS#11 token. It implements [hsm.Device] and is safe for concurrent use.
type Device struct {
	options    Options // Open fills in the token's serial
	helper     *helper.Helper
	summary    tokenSummary        // the token's properties, read when it is first opened
	gate       *semaphore.Weighted // an ordinary call acquires one unit, an exclusive one all maxCalls
	closed     atomic.Bool
	generation atomic.Uint64 // incremented each time the token is opened
	tests      *typeTests

	// The following fields require exclusive access.
	pins    pinCache
	pending *pendingDKEK // nil unless shares are being imported
}

var (
	_ hsm.Device       = (*Device)(nil)
	_ hsm.SOPINChanger = (*Device)(nil)
	_ hsm.PINRules     = (*Device)(nil)
	_ hsm.Trier        = (*Device)(nil)
)

// Open loads the module in a helper process and connects to the token that options selects.
//
// It returns [ErrModule] if the module cannot be loaded, [ErrAmbiguous] if several tokens match, and
// [hsm.ErrGone] if none does. In the last case, the message lists the available tokens.
func Open(ctx context.Context, options Options) (*Device, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	d, err := newDevice(options)
	if err != nil {
		return nil, err
	}
	err = d.exclusively(ctx, func() error {
		if err := d.reopenLocked(); err != nil {
			return err
		}
		return d.testUncommonTypesLocked()
	})
	if err != nil {
		return nil, errors.Join(err, d.helper.Close())
	}
	// The label and the slot ID may change, so reconnect by serial from now on.
	d.options.Serial, d.options.Token, d.options.SlotID = d.summary.Serial, "", nil
	return d, nil
}

// newDevice returns a device that is not yet connected to a token.
func newDevice(options Options) (*Device, error) {
	if options.Timeout == 0 {
		options.Timeout = DefaultTimeout
	}
	h, err := helper.New(helper.Options{
		Service: serviceName, Environment: slices.Concat(vendorEnvVars, options.Environment),
	})
	if err != nil {
		return nil, err
	}
	return &Device{options: options, helper: h, gate: semaphore.NewWeighted(maxCalls), pins: newPINCache(),
		tests: newTypeTests()}, nil
}

func (d *Device) name() string {
	if d.summary.Serial == "" {
		return Kind
	}
	return Kind + " " + d.summary.Serial
}

// fail returns an [hsm.Error], which tells the caller that the operation was not performed.
func (d *Device) fail(op string, cause error, detail string) error {
	return &hsm.Error{Op: op, Device: d.name(), Err: cause, Detail: detail}
}

// checkUsable returns an error if ctx is done or the device is closed.
func (d *Device) checkUsable(ctx context.Context, op string) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if d.closed.Load() {
		return d.fail(op, hsm.ErrGone, "")
	}
	return nil
}

// isLong reports whether a kind of request may be slow. Many tokens block all other calls meanwhile.
func isLong(kind byte) bool {
	return kind == reqGenerate || kind == reqInit || kind == reqReset || kind == reqTrial || kind == reqSlowTest
}

// requestTimeout returns the time limit for a kind of request, given that for an ordinary call into the module.
func requestTimeout(kind byte, callTimeout time.Duration) time.Duration {
	switch {
	case isLong(kind):
		return max(LongTimeout, callTimeout)
	case kind == reqList || kind == reqInspect: // these make several module calls for each key
		return listTimeoutFactor * callTimeout
	}
	return callTimeout
}

// timeout returns how long to wait for the helper's response to a kind of request.
func (d *Device) timeout(kind byte) time.Duration {
	timeout := requestTimeout(kind, d.options.Timeout)
	if isWatched(kind) {
		timeout += watchdogMargin
	}
	return timeout
}

// call sends a request to the helper, concurrently with other calls, and returns the parts of the
// response. It reconnects to a lost token, and makes up to three attempts if the request was not
// performed or is safe to repeat. The caller must wipe any secrets in the response.
func (d *Device) call(ctx context.Context, op string, r request) (parts [][]byte, err error) {
	if err := d.checkUsable(ctx, op); err != nil {
		return nil, err
	}
	if encodedSize(r.parts)+requestHeaderSize > helper.MaxFrame {
		return nil, d.fail(op, hsm.ErrTooLarge, "")
	}

	frame := r.encode()
	defer secret.Wipe(frame)
	for range 3 {
		generation := d.generation.Load()
		parts, err = d.callOnce(ctx, op, r, frame)
		switch {
		case err == errClosed:
			reconnectErr := d.reconnect(ctx, op, generation)
			canProceedLoggedOut := needsNoLogin[r.kind] && errors.Is(reconnectErr, hsm.ErrNotLoggedIn)
			if reconnectErr != nil && !canProceedLoggedOut {
				return nil, reconnectErr
			}
		case err == errStale:
			// A cached handle was invalid. The next attempt looks the key up again.
		case errors.Is(err, helper.ErrDied) && retryable[r.kind] && ctx.Err() == nil:
			// Another call may have killed the helper. The next attempt starts a new one.
		default:
			return parts, err
		}
	}
	if err == errClosed || err == errStale {
		return nil, d.lostAgainErr(op)
	}
	return nil, err
}

// lostAgainErr returns the error for a token that was lost again right after it was reopened. It checks
// for one known cause: SoftHSM2 writes to the token's files at each login, and stops responding if it cannot.
func (d *Device) lostAgainErr(op string) error {
	if IsSoftHSM(d.options.Module) {
		path, _ := SoftHSMConfiguration(os.Getenv,
			func(path string) bool { _, err := os.Stat(path); return err == nil })
		configuration, _ := os.ReadFile(path) // if the file is unreadable, the default directory applies
		dir := SoftHSMFolder(configuration)
		if err := syscall.Access(dir, accessWrite); err != nil {
			return d.fail(op, hsm.ErrStorage,
				fmt.Sprintf("SoftHSM2 cannot write to its token directory %s: %v", dir, err))
		}
	}
	return d.fail(op, hsm.ErrGone, "the connection to the token was lost again immediately after reconnecting")
}

const accessWrite = 2 // W_OK in access(2)

// needsNoLogin is the set of requests that are retried after a reconnect even if the login failed.
var needsNoLogin = map[byte]bool{reqInfo: true, reqPINTries: true, reqTrial: true, reqInspect: true}

// retryable is the set of requests that are safe to repeat when their outcome is unknown.
var retryable = map[byte]bool{
	reqInfo: true, reqPINTries: true, reqTrial: true, reqDKEK: true, reqList: true, reqWrap: true, reqSign: true,
	reqDecrypt: true, reqECDH: true, reqSeal: true, reqUnseal: true, reqCMAC: true, reqRandom: true, reqInspect: true,
	reqSlowTest: true,
}

// callOnce sends frame, the encoding of r, without retrying. If ctx is done first, callOnce returns,
// but the request continues in the helper and holds its unit of the gate until it completes.
func (d *Device) callOnce(ctx context.Context, op string, r request, frame []byte) ([][]byte, error) {
	if err := d.gate.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	timeout := d.timeout(r.kind)
	call := d.helper.CallFor // an ordinary call with a timeout
	switch {
	case isLong(r.kind):
		call = d.helper.CallLong // extends the timeouts of the calls that this request may block
	case r.isFast() && IsSoftHSM(d.options.Module):
		call = d.helper.CallTogether // batches requests to reduce the overhead of each
	}

	// The callback runs only if the call is abandoned (helper.ErrLeft), once the request has completed.
	response, err := call(ctx, timeout, frame, func(response []byte, _ error) {
		d.killIfHung(response)
		secret.Wipe(response)
		d.gate.Release(1)
	})
	if errors.Is(err, helper.ErrLeft) {
		return nil, ctx.Err()
	}
	d.killIfHung(response)
	d.gate.Release(1)
	return d.decodeResponse(op, timeout, response, err)
}

// killIfHung kills the helper if response reports that the module hangs. The next call starts a new helper.
func (d *Device) killIfHung(response []byte) {
	if len(response) > 0 && response[0] == respHung {
		d.helper.Kill()
	}
}

// silentErr returns the error for an operation during which the module stopped responding.
func (d *Device) silentErr(op, what string) error {
	return fmt.Errorf("hsm: %s: %s: module %s: %s: %w", op, d.name(), d.options.Module, what, ErrSilent)
}

// decodeResponse converts the result of a helper call to the parts of the response, or to an error.
func (d *Device) decodeResponse(op string, timeout time.Duration, response []byte, err error) ([][]byte, error) {
	timedOut := errors.Is(err, helper.ErrLimit) || (errors.Is(err, context.DeadlineExceeded) && response == nil)
	switch {
	case errors.Is(err, helper.ErrClosed):
		return nil, d.fail(op, hsm.ErrGone, "the device was closed")
	case errors.Is(err, helper.ErrNotSent):
		return nil, d.fail(op, fmt.Errorf("%w: %w", hsm.ErrGone, err), "")
	case timedOut:
		return nil, d.silentErr(op, fmt.Sprintf("timed out after %v", words.Duration(timeout)))
	case err != nil:
		return nil, fmt.Errorf("hsm: %s: %s: %w", op, d.name(), err)
	case len(response) == 0:
		return nil, fmt.Errorf("hsm: %s: %s: internal error: empty response from the helper process", op, d.name())
	}

	switch response[0] {
	case respOK:
		if parts, ok := splitParts(response[1:]); ok {
			return parts, nil
		}
	case respClosed:
		return nil, errClosed
	case respStale:
		return nil, errStale
	case respHung:
		return nil, d.silentErr(op, string(response[1:]))
	case respError:
		return nil, decodeError(op, d.name(), response[1:])
	}
	return nil, fmt.Errorf("hsm: %s: %s: internal error: malformed response from the helper process", op, d.name())
}

// exclusively runs do while no other call is in progress. If ctx is done, do may outlive the call.
func (d *Device) exclusively(ctx context.Context, do func() error) error {
	if err := d.gate.Acquire(ctx, maxCalls); err != nil {
		return err
	}
	return d.runAndRelease(ctx, do)
}

// runAndRelease calls do and then releases the gate, all of which the caller must hold. If ctx is done
// first, runAndRelease returns while do continues in the background.
func (d *Device) runAndRelease(ctx context.Context, do func() error) error {
	done := make(chan error, 1)
	go func() {
		err := do()
		d.gate.Release(maxCalls) // release first, or a Close right after the return would find the device busy
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// callLocked sends a request once and waits until the response arrives or the request times out.
func (d *Device) callLocked(op string, r request) ([][]byte, error) {
	frame := r.encode()
	defer secret.Wipe(frame)
	timeout := d.timeout(r.kind)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	response, err := d.helper.Call(ctx, frame)
	d.killIfHung(response)
	return d.decodeResponse(op, timeout, response, err)
}

// callOrReopenLocked is like callLocked, but if the token was lost, it reopens the token and retries once.
// It does not restore the login.
func (d *Device) callOrReopenLocked(op string, r request) ([][]byte, error) {
	parts, err := d.callLocked(op, r)
	if err != errClosed {
		return parts, err
	}
	if err := d.reopenLocked(); err != nil {
		return nil, d.goneErr(op, err)
	}
	if parts, err = d.callLocked(op, r); err == errClosed {
		return nil, d.lostAgainErr(op)
	}
	return parts, err
}

// goneErr returns the error for an operation that was not performed because the token cannot be reopened.
func (d *Device) goneErr(op string, cause error) error {
	var hsmErr *hsm.Error
	if errors.As(cause, &hsmErr) {
		return cause
	}
	if !errors.Is(cause, hsm.ErrGone) {
		cause = fmt.Errorf("%w: %w", hsm.ErrGone, cause)
	}
	return d.fail(op, cause, "")
}

// reopenLocked reinitialises the module and finds the token. The token is logged out afterwards.
func (d *Device) reopenLocked() error {
	options, err := json.Marshal(d.options)
	if err != nil {
		return err
	}
	parts, err := d.callLocked("open", request{kind: reqOpen, parts: [][]byte{options}})
	if err != nil {
		return err
	}
	d.generation.Add(1)

	if len(parts) != 1 {
		return errors.New("pkcs11: open: internal error: malformed response from the helper process")
	}
	var found tokenSummary
	if err := json.Unmarshal(parts[0], &found); err != nil {
		return fmt.Errorf("pkcs11: open: %w", err)
	}
	if d.summary.Serial == "" { // set only once: the capabilities do not change, and readers hold no lock
		d.summary = found
	}
	return nil
}

// reconnect reopens a lost token and logs in again. generation is the value of d.generation before the
// failed request. If it has changed, another call has already reopened the token, and reconnect does nothing.
func (d *Device) reconnect(ctx context.Context, op string, generation uint64) error {
	return d.exclusively(ctx, func() error {
		if d.generation.Load() != generation {
			return nil
		}
		if err := d.reopenLocked(); err != nil {
			return d.goneErr(op, err)
		}
		return d.reloginLocked(op)
	})
}

// Close logs out, stops the helper process, and wipes the cached PINs and shares. Calls in progress fail.
func (d *Device) Close() error {
	if d.closed.Swap(true) {
		return nil
	}
	if d.gate.TryAcquire(maxCalls) { // log out explicitly only if no call is in progress
		frame := request{kind: reqClose}.encode()
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		_, _ = d.helper.Call(ctx, frame) // if this fails, the login ends when the helper exits
		cancel()
		d.gate.Release(maxCalls)
	}

	err := d.helper.Close()
	_ = d.gate.Acquire(context.Background(), maxCalls) // wait for the remaining calls to return
	defer d.gate.Release(maxCalls)
	d.pins.wipeUser()
	d.pending.wipe()
	d.pending = nil
	return err
}
