package local

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// ErrAuditSink means that a record cannot be written to a required audit sink. It does not say which
// sink or why, because every caller may read it.
var ErrAuditSink = errors.New("node: a required audit sink does not take records" + hints.SeeDiagnosis)

// AuditSinks are a node's audit sinks, as the parts see them whose operations are recorded. Each error
// is an [ErrAuditSink], or that of the context.
type AuditSinks interface {
	// Err returns an error while a required sink fails.
	Err() error
	// RecordUse makes a record of each use, and returns when each required sink has them. A refusal that
	// repeats an earlier one is only counted.
	RecordUse(ctx context.Context, uses ...AuditedUse) error
	// AwaitChanges returns when each required sink has the records of all changes in this node's state.
	AwaitChanges(ctx context.Context) error
}

// AuditedUse is what is recorded of a use of a key. It has no input and no output.
type AuditedUse struct {
	Caller  Caller
	Via     string // the member that forwarded it
	Device  string // the member to which it was forwarded
	Key     string // NAME or NAME@VERSION; empty for random bytes
	Verb    fsm.Verbs
	Login   bool     // it is a login, which has no key and no verb
	Reason  string   // as the caller gave it
	Outcome api.Code // empty: done

	Fetch *FetchedFile // set if the record is about a file instead of a key
}

// FetchedFile describes an escrow file or a share file that a node returns to a caller.
type FetchedFile struct {
	Action   string // "escrow.fetch" or "share.fetch"
	Owner    string // the person or the node whose share is in the file
	Ceremony fsm.CeremonyID
	SHA256   [32]byte
}

// Origin is what the record of a use says about a request to the Transit port.
type Origin struct {
	Auth    string // "token" or "login"
	Source  string // the host that connected, which may be a load balancer
	Subject string // of a login
}

type originKey struct{}

// WithOrigin returns a context whose uses are recorded with an origin.
func WithOrigin(ctx context.Context, origin *Origin) context.Context {
	return context.WithValue(ctx, originKey{}, origin)
}

// OriginOf returns the origin of [WithOrigin], or the zero value.
func OriginOf(ctx context.Context) Origin {
	if origin, ok := ctx.Value(originKey{}).(*Origin); ok {
		return *origin
	}
	return Origin{}
}

// AuditTo makes the node record to these sinks. It is called once, before anything runs. New cannot take them,
// because they are built on the node.
func (n *Node) AuditTo(sinks AuditSinks) { n.audit = sinks }

// HasAuditSinks reports whether uses are recorded.
func (n *Node) HasAuditSinks() bool { return n.audit != nil }

// RecordUse is that of [AuditSinks], for a node that has some.
func (n *Node) RecordUse(ctx context.Context, uses ...AuditedUse) error {
	return n.audit.RecordUse(ctx, uses...)
}

// AuditErr returns an error while this node must refuse operations that are recorded.
func (n *Node) AuditErr() error {
	if n.audit == nil {
		return nil
	}
	return n.audit.Err()
}

// AwaitAudit is called after a change is committed and applied here, and before it is acknowledged. It
// returns when each required sink has the change's record. Its error is an [replog.ErrOutcomeUnknown].
func (n *Node) AwaitAudit(ctx context.Context) error {
	if n.audit == nil {
		return nil
	}
	if err := n.audit.AwaitChanges(ctx); err != nil {
		return replog.UnknownOutcome(err)
	}
	return nil
}

type lateRecordKey struct{}

// WithLateRecord is for callers whose answer can say that a record is pending. Under the context, a command that
// [fsm.Protects] succeeds even while a required sink fails, and then sets *late. A nil late ends this exception.
func WithLateRecord(ctx context.Context, late *bool) context.Context {
	return context.WithValue(ctx, lateRecordKey{}, late)
}

// proposeAudited refuses a command while a required sink fails, and succeeds only when each of them
// has its record. [WithLateRecord] makes an exception.
func (n *Node) proposeAudited(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	stamped := command
	stamped.Time = n.Now().UnixMilli()
	if late, _ := ctx.Value(lateRecordKey{}).(*bool); late != nil && fsm.Protects(n.View(), stamped) {
		result, err := n.propose(ctx, command)
		*late = err == nil && n.AwaitAudit(ctx) != nil
		return result, err
	}
	if err := n.audit.Err(); err != nil {
		return fsm.Result{}, replog.NotAppended(err)
	}
	result, err := n.propose(ctx, command)
	if err != nil {
		return result, err
	}
	return result, n.AwaitAudit(ctx)
}
