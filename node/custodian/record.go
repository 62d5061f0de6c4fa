package custodian

import (
	"context"
	"crypto"
	"iter"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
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
func Recorded(c Custodian, report func(Use)) Custodian { return &recorded{c, report} }

// recorded forwards the calls of [Custodian] to the wrapped custodian, and reports them.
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

func (r *recorded) EnableKey(ctx context.Context, key string) (api.Key, error) {
	return record(r, ctx, "enable", key, func() (api.Key, error) { return r.wrapped.EnableKey(ctx, key) })
}

func (r *recorded) DisableKey(ctx context.Context, key string) (api.Key, error) {
	return record(r, ctx, "disable", key, func() (api.Key, error) { return r.wrapped.DisableKey(ctx, key) })
}

func (r *recorded) DeleteKey(ctx context.Context, name string) (api.Key, error) {
	return record(r, ctx, "delete", name, func() (api.Key, error) { return r.wrapped.DeleteKey(ctx, name) })
}

func (r *recorded) LabelKey(ctx context.Context, name string, labels map[string]string) (api.Key, error) {
	return record(r, ctx, "label", name,
		func() (api.Key, error) { return r.wrapped.LabelKey(ctx, name, labels) })
}

func (r *recorded) DisableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return record(r, ctx, "disable", key,
		func() (api.Key, error) { return r.wrapped.DisableMarked(ctx, key, mark) })
}

func (r *recorded) EnableMarked(ctx context.Context, key, mark string) (api.Key, error) {
	return record(r, ctx, "enable", key,
		func() (api.Key, error) { return r.wrapped.EnableMarked(ctx, key, mark) })
}

// UseBatch reports each result as a separate call with an equal part of the elapsed time. A failure of the whole batch
// is reported as one call.
func (r *recorded) UseBatch(ctx context.Context, op batch.Operation, items []api.Item) (uint32, []api.Result, error) {
	began := time.Now()
	version, results, err := r.wrapped.UseBatch(ctx, op, items)
	if err != nil {
		r.reportCall(ctx, string(op.Verb), op.Key, began, err)
		return 0, nil, err
	}
	program, took := ProgramOf(ctx), time.Since(began)
	for _, result := range results {
		use := Use{Program: program, Operation: string(op.Verb), Key: op.Key, Took: took / time.Duration(len(results))}
		if result.Error != nil {
			use.Err = result.Error
		}
		r.report(use)
	}
	return version, results, nil
}

func (r *recorded) HMAC(ctx context.Context, key string, hash crypto.Hash, message []byte) ([]byte, error) {
	return record(r, ctx, "mac", key, func() ([]byte, error) { return r.wrapped.HMAC(ctx, key, hash, message) })
}

func (r *recorded) Certificate(ctx context.Context, key string) ([][]byte, error) {
	return record(r, ctx, "certificate", key, func() ([][]byte, error) { return r.wrapped.Certificate(ctx, key) })
}

func (r *recorded) SetCertificate(ctx context.Context, key string, chain [][]byte) (api.Key, error) {
	return record(r, ctx, "set certificate", key,
		func() (api.Key, error) { return r.wrapped.SetCertificate(ctx, key, chain) })
}

func (r *recorded) ScheduleRotation(ctx context.Context, name string, every time.Duration) (api.Key, error) {
	return record(r, ctx, "schedule", name,
		func() (api.Key, error) { return r.wrapped.ScheduleRotation(ctx, name, every) })
}

func (r *recorded) SeenVersions() *NewestVersions { return r.wrapped.SeenVersions() }

func (r *recorded) HasCommandVersion(ctx context.Context, version uint64) (bool, error) {
	return r.wrapped.HasCommandVersion(ctx, version)
}

// record runs call, reports its duration and error through r, and returns its results.
func record[T any](r *recorded, ctx context.Context, operation, key string, call func() (T, error)) (T, error) {
	began := time.Now()
	result, err := call()
	r.reportCall(ctx, operation, key, began, err)
	return result, err
}
