package agent

import (
	"context"
	"crypto"
	"iter"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// Program is the program that uses a custodian.
type Program struct {
	Protocol string // that it speaks: "pkcs11"
	PID, UID int    // from the kernel; 0 if the kernel was not asked
	Name     string // of the process
}

type programKey struct{}

// WithProgram returns a context for calls that are made for this program.
func WithProgram(ctx context.Context, p Program) context.Context {
	return context.WithValue(ctx, programKey{}, p)
}

// ProgramOf returns the program of a context, or the zero value.
func ProgramOf(ctx context.Context) Program {
	p, _ := ctx.Value(programKey{}).(Program)
	return p
}

// Use is one call that a program made.
type Use struct {
	Program
	Operation string // "sign", "list"
	Key       string // NAME, NAME@VERSION, or the prefix of a list
	Took      time.Duration
	Err       error // nil if it succeeded
}

// Recorded returns a custodian that reports every call to tell when the call has ended. It is
// a [Manager] or a [Marker] if c is one, and also a [Certifier], a [Scheduler] and an [HMACer] if c is all of these.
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

type recorded struct {
	next   Custodian
	report func(Use)
}

func (r *recorded) reportCall(ctx context.Context, operation, key string, began time.Time, err error) {
	r.report(Use{Program: ProgramOf(ctx), Operation: operation, Key: key, Took: time.Since(began), Err: err})
}

func (r *recorded) Keys(ctx context.Context, prefix string) iter.Seq2[api.Key, error] {
	return func(yield func(api.Key, error) bool) {
		began := time.Now()
		var lastErr error
		defer func() { r.reportCall(ctx, "list", prefix, began, lastErr) }()
		for key, err := range r.next.Keys(ctx, prefix) {
			if lastErr = err; !yield(key, err) {
				return
			}
		}
	}
}

func (r *recorded) Key(ctx context.Context, name string) (api.Key, error) {
	return record(r, ctx, "show", name, func() (api.Key, error) { return r.next.Key(ctx, name) })
}

func (r *recorded) CreateKey(ctx context.Context, spec api.KeyCreateRequest) (api.Key, error) {
	return record(r, ctx, "create", spec.Name, func() (api.Key, error) { return r.next.CreateKey(ctx, spec) })
}

func (r *recorded) RotateKey(ctx context.Context, name string) (api.Key, error) {
	return record(r, ctx, "rotate", name, func() (api.Key, error) { return r.next.RotateKey(ctx, name) })
}

func (r *recorded) Sign(ctx context.Context, key string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	return record(r, ctx, "sign", key, func() ([]byte, error) { return r.next.Sign(ctx, key, digest, options) })
}

func (r *recorded) DecryptRSA(ctx context.Context, key string, ciphertext []byte, options crypto.DecrypterOpts) ([]byte, error) {
	return record(r, ctx, "decrypt", key, func() ([]byte, error) { return r.next.DecryptRSA(ctx, key, ciphertext, options) })
}

func (r *recorded) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	return record(r, ctx, "encrypt", key, func() (api.EncryptResponse, error) { return r.next.Encrypt(ctx, key, plaintext, additional) })
}

func (r *recorded) Decrypt(ctx context.Context, key string, ciphertext, additional []byte) ([]byte, error) {
	return record(r, ctx, "decrypt", key, func() ([]byte, error) { return r.next.Decrypt(ctx, key, ciphertext, additional) })
}

func (r *recorded) Derive(ctx context.Context, key string, peer []byte) ([]byte, error) {
	return record(r, ctx, "derive", key, func() ([]byte, error) { return r.next.Derive(ctx, key, peer) })
}

func (r *recorded) Random(ctx context.Context, n int) ([]byte, error) {
	return record(r, ctx, "random", "", func() ([]byte, error) { return r.next.Random(ctx, n) })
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
	return record(r.recorded, ctx, "label", name, func() (api.Key, error) { return r.manager.LabelKey(ctx, name, labels) })
}

type recordedMarker struct {
	*recordedManager
	marker Marker
}

func (r *recordedMarker) DisableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return record(r.recorded, ctx, "disable", key, func() (api.Key, error) { return r.marker.DisableMarked(ctx, key, mark) })
}

func (r *recordedMarker) EnableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return record(r.recorded, ctx, "enable", key, func() (api.Key, error) { return r.marker.EnableMarked(ctx, key, mark) })
}

func record[T any](r *recorded, ctx context.Context, operation, key string, call func() (T, error)) (T, error) {
	began := time.Now()
	result, err := call()
	r.reportCall(ctx, operation, key, began, err)
	return result, err
}
