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

// ErrSinkMissing means that the policy requires auditing and this node has no required sink. It matches [ErrAuditSink],
// because the node refuses the same operations as with a failing sink.
var ErrSinkMissing error = sinkMissingError{}

type sinkMissingError struct{}

func (sinkMissingError) Error() string {
	return "node: the cluster's policy requires auditing, but this node has no required audit sink" + hints.SeeDiagnosis
}
func (sinkMissingError) Is(target error) bool { return target == ErrAuditSink }

// AuditSinks are a node's audit sinks, as the parts see them whose operations are recorded. Each error
// is an [ErrAuditSink], or that of the context.
type AuditSinks interface {
	// Err returns an error while a required sink fails.
	Err() error
	// RecordOperations makes a record of each use, and returns when each required sink has them. A refusal that
	// repeats an earlier one is only counted.
	RecordOperations(ctx context.Context, uses ...AuditedOperation) error
	// AwaitChangeRecords returns when each required sink has the records of all changes in this node's state.
	AwaitChangeRecords(ctx context.Context) error
}

// AuditedOperation is what is recorded of a use of a key. It has no input and no output.
type AuditedOperation struct {
	Caller      Caller
	ForwardedBy string // the member that forwarded it
	ForwardedTo string // the member to which it was forwarded
	Key         string // NAME or NAME@VERSION; empty for random bytes
	Verb        fsm.Verbs
	IsLogin     bool     // it is a login, which has no key and no verb
	Reason      string   // as the caller gave it
	Outcome     api.Code // empty: done

	FetchedFile *FetchedFile // set if the record is about a file instead of a key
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

// OriginFromContext returns the origin of [WithOrigin], or the zero value.
func OriginFromContext(ctx context.Context) Origin {
	if origin, ok := ctx.Value(originKey{}).(*Origin); ok {
		return *origin
	}
	return Origin{}
}

// SetAuditSinks makes the node record to these sinks. It is called once, before anything runs. New cannot take them,
// because they are built on the node.
func (n *Node) SetAuditSinks(sinks AuditSinks) { n.auditSinks = sinks }

// CheckRequiredSink returns [ErrSinkMissing] if the policy requires auditing and this node has no required sink.
func (n *Node) CheckRequiredSink() error {
	if !n.config.HasRequiredSink && n.View().RequiresAudit() {
		return ErrSinkMissing
	}
	return nil
}

// IsAuditing reports whether the result of a key operation must pass [Node.RecordOperations] before it is returned.
func (n *Node) IsAuditing() bool { return n.auditSinks != nil || n.View().RequiresAudit() }

// RecordOperations calls [AuditSinks.RecordOperations] if the node has sinks. It also checks the policy again: a node that was
// catching up when the operation started may have learned only since then that auditing is required.
func (n *Node) RecordOperations(ctx context.Context, uses ...AuditedOperation) error {
	if err := n.CheckRequiredSink(); err != nil || n.auditSinks == nil {
		return err
	}
	return n.auditSinks.RecordOperations(ctx, uses...)
}

// AuditErr returns an error while this node must refuse operations that are recorded.
func (n *Node) AuditErr() error {
	if err := n.CheckRequiredSink(); err != nil || n.auditSinks == nil {
		return err
	}
	return n.auditSinks.Err()
}

// AwaitAudit is called after a change is committed and applied here, and before it is acknowledged. It
// returns when each required sink has the change's record. Its error is an [replog.ErrOutcomeUnknown].
func (n *Node) AwaitAudit(ctx context.Context) error {
	err := n.CheckRequiredSink()
	if err == nil && n.auditSinks != nil {
		err = n.auditSinks.AwaitChangeRecords(ctx)
	}
	if err != nil {
		return replog.WrapOutcomeUnknown(err)
	}
	return nil
}

type lateAuditKey struct{}

// WithLateAudit is for callers whose answer can say that a record is pending. Under the context, a command that
// [fsm.IsProtective] succeeds even while a required sink fails, and then sets *late. A nil late ends this exception.
func WithLateAudit(ctx context.Context, late *bool) context.Context {
	return context.WithValue(ctx, lateAuditKey{}, late)
}

// proposeAudited refuses a command while a required sink fails or is missing, and succeeds only when each required
// sink has its record. See [Node.mayAuditLate] for the exceptions.
func (n *Node) proposeAudited(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	late, _ := ctx.Value(lateAuditKey{}).(*bool)
	if n.IsAuditing() && n.mayAuditLate(command, late != nil) {
		result, err := n.proposeWithRetry(ctx, command)
		pending := err == nil && n.AwaitAudit(ctx) != nil
		if late != nil {
			*late = pending
		}
		return result, err
	}
	if err := n.AuditErr(); err != nil {
		return fsm.Result{}, replog.WrapNotAppended(err)
	}
	result, err := n.proposeWithRetry(ctx, command)
	if err != nil {
		return result, err
	}
	return result, n.AwaitAudit(ctx)
}

// mayAuditLate reports whether a command may succeed before the required sinks have its record. A protective command
// may if the caller can report that (see [WithLateAudit]). Turning required auditing off always may.
func (n *Node) mayAuditLate(command fsm.Command, canReport bool) bool {
	view := n.View()
	command.Time = n.Now().UnixMilli()
	return fsm.OnlyEndsRequireAudit(view, command.Body) || (canReport && fsm.IsProtective(view, command))
}
