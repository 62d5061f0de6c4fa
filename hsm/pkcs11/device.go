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
	"github.com/keycustodian/keycustodian/hsm/helper"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Device is one token, in any slot of its module. It implements hsm.Device.
type Device struct {
	options    Options // with the token's serial
	helper     *helper.Helper
	about      about
	gate       *semaphore.Weighted // a call takes one unit; an operation that must run alone takes all
	closed     atomic.Bool
	generation atomic.Uint64 // how often the token was opened

	// Only for an operation that holds the whole gate.
	pins    pinCache
	pending *pendingDKEK
}

var (
	_ hsm.Device       = (*Device)(nil)
	_ hsm.SOPINChanger = (*Device)(nil)
	_ hsm.PINRules     = (*Device)(nil)
	_ hsm.Trier        = (*Device)(nil)
)

// Open loads the module in a helper and finds the token. Errors: [ErrModule], [ErrAmbiguous],
// and hsm.ErrGone if no token matches the options; its text names the tokens that there are.
func Open(ctx context.Context, options Options) (*Device, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	d, err := newDevice(options)
	if err != nil {
		return nil, err
	}
	if err := d.exclusively(ctx, func() error { return d.reopenLocked() }); err != nil {
		return nil, errors.Join(err, d.helper.Close())
	}
	// The label and the slot may change.
	d.options.Serial, d.options.Token, d.options.SlotID = d.about.Serial, "", nil
	return d, nil
}

// newDevice returns a device whose token has not been looked for yet.
func newDevice(options Options) (*Device, error) {
	if options.Timeout == 0 {
		options.Timeout = DefaultTimeout
	}
	h, err := helper.New(helper.Options{Service: serviceName, Environment: slices.Concat(vendorEnvVars, options.Environment)})
	if err != nil {
		return nil, err
	}
	return &Device{options: options, helper: h, gate: semaphore.NewWeighted(maxCalls), pins: newPINCache()}, nil
}

func (d *Device) name() string {
	if d.about.Serial == "" {
		return Kind
	}
	return Kind + " " + d.about.Serial
}

func (d *Device) fail(op string, cause error, detail string) error {
	return &hsm.Error{Op: op, Device: d.name(), Err: cause, Detail: detail}
}

// checkUsable refuses a call whose context has ended or whose device is closed.
func (d *Device) checkUsable(ctx context.Context, op string) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if d.closed.Load() {
		return d.fail(op, hsm.ErrGone, "")
	}
	return nil
}

// isLong reports whether a request may take long. Many tokens answer no other call meanwhile.
func isLong(kind byte) bool {
	return kind == reqGenerate || kind == reqInit || kind == reqReset || kind == reqTrial
}

// timeout returns how long a request may take.
func (d *Device) timeout(kind byte) time.Duration {
	if isLong(kind) {
		return max(LongTimeout, d.options.Timeout)
	}
	if kind == reqList || kind == reqInspect { // several calls for each key
		return 5 * d.options.Timeout
	}
	return d.options.Timeout
}

// call sends one request to the token, concurrently with others. If the token was lost, ask
// opens it again and repeats the request if it was not done. The caller wipes the secrets in
// the answer.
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
			if err := d.reconnect(ctx, op, generation); err != nil && !(needsNoLogin[r.kind] && errors.Is(err, hsm.ErrNotLoggedIn)) {
				return nil, err
			}
		case err == errStale:
		case errors.Is(err, helper.ErrDied) && retryable[r.kind] && ctx.Err() == nil:
			// Another call may have killed the helper.
		default:
			return parts, err
		}
	}
	if err == errClosed || err == errStale {
		return nil, d.lostAgainErr(op)
	}
	return nil, err
}

// lostAgainErr returns the error for a token that was lost as soon as it was opened. SoftHSM2 writes to a
// token at each login. If it cannot, the token does not answer any more.
func (d *Device) lostAgainErr(op string) error {
	if IsSoftHSM(d.options.Module) {
		path, _ := SoftHSMConfiguration(os.Getenv, func(path string) bool { _, err := os.Stat(path); return err == nil })
		configuration, _ := os.ReadFile(path) // without it, the default counts
		dir := SoftHSMFolder(configuration)
		if err := syscall.Access(dir, accessWrite); err != nil {
			return d.fail(op, hsm.ErrStorage, fmt.Sprintf("SoftHSM2 must write to its folder of tokens, and cannot: %s: %v", dir, err))
		}
	}
	return d.fail(op, hsm.ErrGone, "the token was lost again as soon as it was opened")
}

const accessWrite = 2 // W_OK

// needsNoLogin lists the requests that need no login.
var needsNoLogin = map[byte]bool{reqInfo: true, reqPINTries: true, reqTrial: true, reqInspect: true}

// retryable lists the requests that may safely be repeated.
var retryable = map[byte]bool{
	reqInfo: true, reqPINTries: true, reqTrial: true, reqDKEK: true, reqList: true, reqWrap: true, reqSign: true, reqDecrypt: true,
	reqECDH: true, reqSeal: true, reqUnseal: true, reqCMAC: true, reqRandom: true, reqInspect: true,
}

// callOnce sends a request. When ctx ends, once returns, but the call continues and keeps its place
// in the gate until it has ended.
func (d *Device) callOnce(ctx context.Context, op string, r request, frame []byte) ([][]byte, error) {
	if err := d.gate.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	timeout, call := d.timeout(r.kind), d.helper.CallFor
	switch {
	case isLong(r.kind):
		call = d.helper.CallLong
	case r.isFast() && IsSoftHSM(d.options.Module):
		call = d.helper.CallTogether
	}
	response, err := call(ctx, timeout, frame, func(response []byte, _ error) {
		secret.Wipe(response)
		d.gate.Release(1)
	})
	if errors.Is(err, helper.ErrLeft) {
		return nil, ctx.Err()
	}
	d.gate.Release(1)
	return d.decodeResponse(op, timeout, response, err)
}

// decodeResponse reads an answer. If there is none, it returns an error that says why.
func (d *Device) decodeResponse(op string, timeout time.Duration, response []byte, err error) ([][]byte, error) {
	switch {
	case errors.Is(err, helper.ErrClosed):
		return nil, d.fail(op, hsm.ErrGone, "it was closed")
	case errors.Is(err, helper.ErrNotSent):
		return nil, d.fail(op, fmt.Errorf("%w: %w", hsm.ErrGone, err), "")
	case errors.Is(err, helper.ErrLimit) || errors.Is(err, context.DeadlineExceeded) && response == nil:
		return nil, fmt.Errorf("hsm: %s: %s: no answer within %v: %w", op, d.name(), words.Duration(timeout), ErrSilent)
	case err != nil:
		return nil, fmt.Errorf("hsm: %s: %s: %w", op, d.name(), err)
	case len(response) == 0:
		return nil, fmt.Errorf("hsm: %s: %s: an empty answer", op, d.name())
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
	case respError:
		return nil, decodeError(op, d.name(), response[1:])
	}
	return nil, fmt.Errorf("hsm: %s: %s: the helper's answer is malformed", op, d.name())
}

// exclusively runs do while no other call is running.
func (d *Device) exclusively(ctx context.Context, do func() error) error {
	if err := d.gate.Acquire(ctx, maxCalls); err != nil {
		return err
	}
	return d.runAndRelease(ctx, do)
}

// runAndRelease calls do for a caller that holds the whole gate, and releases the gate afterwards. When
// ctx ends, run returns and do continues.
func (d *Device) runAndRelease(ctx context.Context, do func() error) error {
	done := make(chan error, 1)
	go func() {
		err := do()
		d.gate.Release(maxCalls) // before the caller goes on, or its Close would find the device busy
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// callLocked sends a request from an operation that runs alone.
func (d *Device) callLocked(op string, r request) ([][]byte, error) {
	frame := r.encode()
	defer secret.Wipe(frame)
	timeout := d.timeout(r.kind)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	response, err := d.helper.Call(ctx, frame)
	return d.decodeResponse(op, timeout, response, err)
}

// callOrReopenLocked is like tell, but opens the token first if it was lost.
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

// goneErr returns the error for an operation that was not done because the token cannot be opened.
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

// reopenLocked initialises the module again and finds the token. Nobody is logged in afterwards.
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
		return errors.New("pkcs11: open: the helper's answer is malformed")
	}
	var found about
	if err := json.Unmarshal(parts[0], &found); err != nil {
		return fmt.Errorf("pkcs11: open: %w", err)
	}
	if d.about.Serial == "" { // its capabilities do not change, and other calls may be reading them
		d.about = found
	}
	return nil
}

// reconnect opens a lost token and logs in again, unless another call has done so since life, the
// count of openings that the caller saw.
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

// Close logs out and ends the helper. Running calls fail.
func (d *Device) Close() error {
	if d.closed.Swap(true) {
		return nil
	}
	if d.gate.TryAcquire(maxCalls) {
		frame := request{kind: reqClose}.encode()
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		_, _ = d.helper.Call(ctx, frame) // without an answer, the logout happens when the process ends
		cancel()
		d.gate.Release(maxCalls)
	}
	err := d.helper.Close()
	_ = d.gate.Acquire(context.Background(), maxCalls) // waits until every call has ended
	defer d.gate.Release(maxCalls)
	d.pins.wipeUser()
	d.pending.wipe()
	d.pending = nil
	return err
}
