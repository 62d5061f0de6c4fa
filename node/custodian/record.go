package custodian

import (
	"context"
	"crypto"
	"iter"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// Program identifies the program on whose behalf a custodian is called.
type Program struct {
	Protocol string // the protocol that the program uses, such as "pkcs11"
	PID, UID int    // the process and user IDs that the kernel reported, or 0 if it was not queried
	Name     string // the process name
}

type programKey struct{}

// WithProgram returns a copy of ctx that attributes calls to p.
func WithProgram(ctx context.Context, p Program) context.Context {
	return context.WithValue(ctx, programKey{}, p)
}

// ProgramOf returns the program that [WithProgram] stored in ctx, or the zero value.
func ProgramOf(ctx context.Context) Program {
	p, _ := ctx.Value(programKey{}).(Program)
	return p
}

// Use is the record of one completed call to a custodian. See [Recorded].
type Use struct {
	Program
	Operation string // for example, "sign" or "list"
	Key       string // NAME, NAME@VERSION, or the prefix of a list
	Took      time.Duration
	Err       error // nil if the call succeeded
}

// Recorded wraps c in a custodian that calls report after each call, for example to log it. report may be called
// concurrently.
//
// The result implements [Manager] or [Marker] if c does. It implements [Certifier], [Scheduler] and [HMACer] only if c
// implements all three as well as Marker.
func Recorded(c Custodian, report func(Use)) Custodian {
	r := &recorded{c, report}
	if m, ok := c.(allExtensions); ok {
		return &recordedAll{&recordedMarker{&recordedManager{r, m}, m}, m}
	}
	if m, ok := c.(Marker); ok {
		return &recordedMarker{&recordedManager{r, m}, m}
	}
	if m, ok := c.(Manager); ok {
		return &recordedManager{r, m}
	}
	return r
}

// recorded forwards the calls of [Custodian] to the wrapped custodian, and reports them.
//
// Callers detect optional interfaces by type assertion, so a wrapper must not implement one that the wrapped custodian
// does not. There are therefore three more wrappers, each embedding the previous one: recordedManager adds [Manager],
// recordedMarker adds [Marker], and recordedAll adds the rest.
type recorded struct {
	wrapped Custodian
	report  func(Use)
}

func (r *recorded) reportCall(ctx context.Context, operation, key string, began time.Time, err error) {
	r.report(Use{Program: ProgramOf(ctx), Operation: operation, Key: key, Took: time.Since(began), Err: err})
}

func (r *recorded) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		began := time.Now()
		var lastErr error
		defer func() { r.reportCall(ctx, "list", prefix, began, lastErr) }()
		for key, err := range r.wrapped.Keys(ctx, prefix) {
			lastErr = err
			if !yield(key, err) {
				return
			}
		}
	}
}

func (r *recorded) Key(ctx context.Context, name string) (api.Key, error) {
	return record(r, ctx, "show", name, func() (api.Key, error) { return r.wrapped.Key(ctx, name) })
}

func (r *recorded) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	return record(r, ctx, "create", spec.Name, func() (api.Key, error) { return r.wrapped.CreateKey(ctx, spec) })
}

func (r *recorded) RotateKey(ctx context.Context, name string) (api.Key, error) {
	return record(r, ctx, "rotate", name, func() (api.Key, error) { return r.wrapped.RotateKey(ctx, name) })
}

func (r *recorded) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	return record(r, ctx, "sign", key, func() ([]byte, error) { return r.wrapped.Sign(ctx, key, digest, options) })
}

func (r *recorded) DecryptRSA(
	ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts,
) ([]byte, error) {
	return record(r, ctx, "decrypt", key,
		func() ([]byte, error) { return r.wrapped.DecryptRSA(ctx, key, ciphertext, options) })
}

func (r *recorded) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	return record(r, ctx, "encrypt", key,
		func() (api.EncryptResponse, error) { return r.wrapped.Encrypt(ctx, key, plaintext, additional) })
}

func (r *recorded) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return record(r, ctx, "decrypt", key,
		func() ([]byte, error) { return r.wrapped.Decrypt(ctx, key, ciphertext, additional) })
}

func (r *recorded) Derive(ctx context.Context, key string, peer []byte) ([]byte, error) {
	return record(r, ctx, "derive", key, func() ([]byte, error) { return r.wrapped.Derive(ctx, key, peer) })
}

func (r *recorded) Random(ctx context.Context, n int) ([]byte, error) {
	return record(r, ctx, "random", "", func() ([]byte, error) { return r.wrapped.Random(ctx, n) })
}

type recordedManager struct {
	*recorded
	manager Manager
}

func (r *recordedManager) EnableKey(ctx context.Context, key string) (api.Key, error) {
	return record(r.recorded, ctx, "enable", key, func() (api.Key, error) { return r.manager.EnableKey(ctx, key) })
}

func (r *recordedManager) DisableKey(ctx context.Context, key string) (api.Key, error) {
	return record(r.recorded, ctx, "disable", key, func() (api.Key, error) { return r.manager.DisableKey(ctx, key) })
}

func (r *recordedManager) DeleteKey(ctx context.Context, name string) (api.Key, error) {
	return record(r.recorded, ctx, "delete", name, func() (api.Key, error) { return r.manager.DeleteKey(ctx, name) })
}

func (r *recordedManager) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return record(r.recorded, ctx, "label", name,
		func() (api.Key, error) { return r.manager.LabelKey(ctx, name, labels) })
}

type recordedMarker struct {
	*recordedManager
	marker Marker
}

func (r *recordedMarker) DisableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return record(r.recorded, ctx, "disable", key,
		func() (api.Key, error) { return r.marker.DisableMarked(ctx, key, mark) })
}

func (r *recordedMarker) EnableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return record(r.recorded, ctx, "enable", key,
		func() (api.Key, error) { return r.marker.EnableMarked(ctx, key, mark) })
}

// record runs call, reports its duration and error through r, and returns its results.
func record[T any](r *recorded, ctx context.Context, operation, key string, call func() (T, error)) (T, error) {
	began := time.Now()
	result, err := call()
	r.reportCall(ctx, operation, key, began, err)
	return result, err
}
