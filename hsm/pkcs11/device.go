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
	options Options // with the token's serial
	port    *helper.Helper
	about   about
	gate    *semaphore.Weighted // a call takes one unit; an operation that must run alone takes all
	closed  atomic.Bool
	life    atomic.Uint64 // how often the token was opened

	// Only for an operation that holds the whole gate.
	pins pins
	fill *fill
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
	if err := d.alone(ctx, func() error { return d.reopen() }); err != nil {
		return nil, errors.Join(err, d.port.Close())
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
	port, err := helper.New(helper.Options{Service: serviceName, Environment: slices.Concat(environment, options.Environment)})
	if err != nil {
		return nil, err
	}
	return &Device{options: options, port: port, gate: semaphore.NewWeighted(callers), pins: newPINs()}, nil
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

// begin refuses a call whose context has ended or whose device is closed.
func (d *Device) begin(ctx context.Context, op string) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if d.closed.Load() {
		return d.fail(op, hsm.ErrGone, "")
	}
	return nil
}

// isLong reports whether a request may take long. Many tokens answer no other call meanwhile.
func isLong(ask byte) bool {
	return ask == askGenerate || ask == askInit || ask == askReset || ask == askTry
}

// limit returns how long a request may take.
func (d *Device) limit(ask byte) time.Duration {
	if isLong(ask) {
		return max(LongTimeout, d.options.Timeout)
	}
	if ask == askList || ask == askInspect { // several calls for each key
		return 5 * d.options.Timeout
	}
	return d.options.Timeout
}

// ask sends one request to the token, concurrently with others. If the token was lost, ask
// opens it again and repeats the request if it was not done. The caller wipes the secrets in
// the answer.
func (d *Device) ask(ctx context.Context, op string, r request) (parts [][]byte, err error) {
	if err := d.begin(ctx, op); err != nil {
		return nil, err
	}
	if sizeOf(r.parts)+requestHeader > helper.MaxFrame {
		return nil, d.fail(op, hsm.ErrTooLarge, "")
	}
	frame := r.encode()
	defer secret.Wipe(frame)
	for range 3 {
		life := d.life.Load()
		parts, err = d.once(ctx, op, r, frame)
		switch {
		case err == errClosed:
			if err := d.restore(ctx, op, life); err != nil && !(forAll[r.ask] && errors.Is(err, hsm.ErrNotLoggedIn)) {
				return nil, err
			}
		case err == errStale:
		case errors.Is(err, helper.ErrDied) && harmless[r.ask] && ctx.Err() == nil:
			// Another call may have killed the helper.
		default:
			return parts, err
		}
	}
	if err == errClosed || err == errStale {
		return nil, d.lostAgain(op)
	}
	return nil, err
}

// lostAgain returns the error for a token that was lost as soon as it was opened. SoftHSM2 writes to a
// token at each login. If it cannot, the token does not answer any more.
func (d *Device) lostAgain(op string) error {
	if IsSoftHSM(d.options.Module) {
		path, _ := SoftHSMConfiguration(os.Getenv, func(path string) bool { _, err := os.Stat(path); return err == nil })
		configuration, _ := os.ReadFile(path) // without it, the default counts
		folder := SoftHSMFolder(configuration)
		if err := syscall.Access(folder, accessWrite); err != nil {
			return d.fail(op, hsm.ErrStorage, fmt.Sprintf("SoftHSM2 must write to its folder of tokens, and cannot: %s: %v", folder, err))
		}
	}
	return d.fail(op, hsm.ErrGone, "the token was lost again as soon as it was opened")
}

const accessWrite = 2 // W_OK

// forAll lists the requests that need no login.
var forAll = map[byte]bool{askInfo: true, askTries: true, askTry: true, askInspect: true}

// harmless lists the requests that may safely be repeated.
var harmless = map[byte]bool{
	askInfo: true, askTries: true, askTry: true, askDKEK: true, askList: true, askWrap: true, askSign: true, askDecrypt: true,
	askECDH: true, askSeal: true, askUnseal: true, askCMAC: true, askRandom: true, askInspect: true,
}

// once sends a request. When ctx ends, once returns, but the call continues and keeps its place
// in the gate until it has ended.
func (d *Device) once(ctx context.Context, op string, r request, frame []byte) ([][]byte, error) {
	if err := d.gate.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	limit, call := d.limit(r.ask), d.port.CallFor
	switch {
	case isLong(r.ask):
		call = d.port.CallLong
	case r.brief() && IsSoftHSM(d.options.Module):
		call = d.port.CallTogether
	}
	answer, err := call(ctx, limit, frame, func(answer []byte, _ error) {
		secret.Wipe(answer)
		d.gate.Release(1)
	})
	if errors.Is(err, helper.ErrLeft) {
		return nil, ctx.Err()
	}
	d.gate.Release(1)
	return d.decode(op, limit, answer, err)
}

// decode reads an answer. If there is none, it returns an error that says why.
func (d *Device) decode(op string, limit time.Duration, answer []byte, err error) ([][]byte, error) {
	switch {
	case errors.Is(err, helper.ErrClosed):
		return nil, d.fail(op, hsm.ErrGone, "it was closed")
	case errors.Is(err, helper.ErrNotSent):
		return nil, d.fail(op, fmt.Errorf("%w: %w", hsm.ErrGone, err), "")
	case errors.Is(err, helper.ErrLimit) || errors.Is(err, context.DeadlineExceeded) && answer == nil:
		return nil, fmt.Errorf("hsm: %s: %s: no answer within %v: %w", op, d.name(), words.Duration(limit), ErrSilent)
	case err != nil:
		return nil, fmt.Errorf("hsm: %s: %s: %w", op, d.name(), err)
	case len(answer) == 0:
		return nil, fmt.Errorf("hsm: %s: %s: an empty answer", op, d.name())
	}
	switch answer[0] {
	case answerDone:
		if parts, ok := split(answer[1:]); ok {
			return parts, nil
		}
	case answerClosed:
		return nil, errClosed
	case answerStale:
		return nil, errStale
	case answerFailed:
		return nil, decodeError(op, d.name(), answer[1:])
	}
	return nil, fmt.Errorf("hsm: %s: %s: the helper's answer is malformed", op, d.name())
}

// alone runs do while no other call is running.
func (d *Device) alone(ctx context.Context, do func() error) error {
	if err := d.gate.Acquire(ctx, callers); err != nil {
		return err
	}
	return d.run(ctx, do)
}

// run calls do for a caller that holds the whole gate, and releases the gate afterwards. When
// ctx ends, run returns and do continues.
func (d *Device) run(ctx context.Context, do func() error) error {
	done := make(chan error, 1)
	go func() {
		err := do()
		d.gate.Release(callers) // before the caller goes on, or its Close would find the device busy
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// tell sends a request from an operation that runs alone.
func (d *Device) tell(op string, r request) ([][]byte, error) {
	frame := r.encode()
	defer secret.Wipe(frame)
	limit := d.limit(r.ask)
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	answer, err := d.port.Call(ctx, frame)
	return d.decode(op, limit, answer, err)
}

// insist is like tell, but opens the token first if it was lost.
func (d *Device) insist(op string, r request) ([][]byte, error) {
	parts, err := d.tell(op, r)
	if err != errClosed {
		return parts, err
	}
	if err := d.reopen(); err != nil {
		return nil, d.gone(op, err)
	}
	if parts, err = d.tell(op, r); err == errClosed {
		return nil, d.lostAgain(op)
	}
	return parts, err
}

// gone returns the error for an operation that was not done because the token cannot be opened.
func (d *Device) gone(op string, why error) error {
	var known *hsm.Error
	if errors.As(why, &known) {
		return why
	}
	if !errors.Is(why, hsm.ErrGone) {
		why = fmt.Errorf("%w: %w", hsm.ErrGone, why)
	}
	return d.fail(op, why, "")
}

// reopen initialises the module again and finds the token. Nobody is logged in afterwards.
func (d *Device) reopen() error {
	options, err := json.Marshal(d.options)
	if err != nil {
		return err
	}
	parts, err := d.tell("open", request{ask: askOpen, parts: [][]byte{options}})
	if err != nil {
		return err
	}
	d.life.Add(1)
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

// restore opens a lost token and logs in again, unless another call has done so since life, the
// count of openings that the caller saw.
func (d *Device) restore(ctx context.Context, op string, life uint64) error {
	return d.alone(ctx, func() error {
		if d.life.Load() != life {
			return nil
		}
		if err := d.reopen(); err != nil {
			return d.gone(op, err)
		}
		return d.loginAgain(op)
	})
}

// Close logs out and ends the helper. Running calls fail.
func (d *Device) Close() error {
	if d.closed.Swap(true) {
		return nil
	}
	if d.gate.TryAcquire(callers) {
		frame := request{ask: askEnd}.encode()
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		_, _ = d.port.Call(ctx, frame) // without an answer, the logout happens when the process ends
		cancel()
		d.gate.Release(callers)
	}
	err := d.port.Close()
	_ = d.gate.Acquire(context.Background(), callers) // waits until every call has ended
	defer d.gate.Release(callers)
	d.pins.forget()
	d.fill.wipe()
	d.fill = nil
	return err
}
