// Package operator administers a cluster from Go: it opens, reviews, approves and follows ceremonies,
// which are the operations that need the operators' signatures. It is for programs that automate what
// operators otherwise do with nodectl. Its API is stable.
//
// Start with [Dial], or [New] if you have a client. A method such as [Operator.ReplaceDevice] opens a ceremony and
// signs the caller's approval. The other operators call [Operator.Review], and then [Operator.Approve] or
// [Operator.Deny]. [Operator.Wait] waits for a ceremony to end.
//
// Some tasks require several ceremonies. A [Plan] lets each approver review such a task once.
//
// The package trusts no single node. The caller's cluster file pins the members and the operators, which means that it
// stores their keys locally, where a node cannot replace them. Before a ceremony is approved, the exact bytes to be
// signed are checked against these pins and against the caller's own request. A ceremony that differs from the request
// is denied. The other fields of an [api.Ceremony], such as its state and progress, are not verified.
//
// Escrow files and share files contain shares of the DKEK (device key encryption key), under which all keys are
// wrapped. To write or enter them at a node, call [New] with only a Client for that node's Unix socket.
//
// Unless stated otherwise, a request specifies a member by its name, its ID, or a unique prefix of either. The texts of
// events, questions, errors and reviews are meant for display, and may change in any release. Log [Hint]
// with an error, since it often returns the next step.
//
// Outside development, keep operators' keys off the nodes' machines: enough of them can obtain the DKEK.
//
// # Approving from a program
//
// Decide from the structured fields of a [Review], as the examples do, and never by Terms.Kind alone. For example, a
// reshare normally only replaces the shares, but during a rekey one reshare generates a new DKEK and another erases the
// shares of the former DKEK. Compare these fields with what you expect:
//
//   - For a provision, check Recipients. If Terms.Successor is set, the approval also covers that reshare.
//   - For a reshare, check Holders, Terms.Plan.Threshold, Terms.Plan.IsRekey and Terms.Retire.
//   - For a rewrap, check Recipients, because those machines see every key.
//   - For an escrow, check Terms.Escrow.People and Terms.Escrow.Plan.Threshold.
//   - For a permit, check Terms.Permit and Requester.
//
// A ceremony that rewraps keys or erases the shares of a former DKEK always has Warnings. NewMembers cause neither a
// warning nor a Refusal, so always check them too. Obtain each one's fingerprint from its own machine, and pass it to
// [Operator.AcceptMembers].
//
// # Plans
//
// [Operator.PlanSetup], [Operator.PlanReplacement], [Operator.PlanClusterChange], [Operator.PlanChanges] and
// [Operator.PlanRestore] create plans. The author and each approver call [Operator.ApprovePlan] and then
// [Operator.FollowPlan], and repeat both after an interruption. The approval is stored next to the cluster file, so a
// restarted program needs no second review. To set up a cluster, every operator calls PlanSetup, on an Operator from
// [New] whose client connects to one node.
package operator

import (
	"cmp"
	"context"
	"crypto"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// DefaultClockSkew is the default for [Config].ClockSkew. It allows for a time zone that is off by an hour, plus drift.
const DefaultClockSkew = time.Hour + 5*time.Minute

// Config specifies the identity of an [Operator], and what it trusts.
type Config struct {
	// Client connects to the cluster, or to one node's Unix socket. Only [Operator.ReviewRecovery],
	// [Operator.ApproveRecovery] and [Operator.RehearseRestore] work without one.
	Client *client.Client
	// Signer is the key of an operator, or of a client with the role approver.
	Signer crypto.Signer
	// LoadSigner is called if Signer is nil, when the key is first needed.
	LoadSigner func(context.Context) (crypto.Signer, error)
	// Cluster pins the members and operators. The Operator updates it in place. Without pinned operators, no ceremony
	// can be opened or approved.
	Cluster *client.ClusterFile
	// Path is the file from which Cluster was read. New pins are saved there, and a file next to it records which
	// members the caller has verified (see [Operator.AcceptMembers]). If Path is empty, both are held in memory,
	// and the initial members of Cluster count as verified.
	Path string
	// ClockSkew is how far the cluster's clocks may differ from this machine's. A node can keep a ceremony open for
	// that much longer than requested. Zero means [DefaultClockSkew], and a negative value allows no difference.
	ClockSkew time.Duration
	// EscrowDir is the directory of the caller's escrow files, and EscrowKeys returns the keys that decrypt them. They
	// are used only if the threshold is 1 and the node has hardware, because such a node does not store the DKEK. The
	// methods that wait for a ceremony then supply it.
	EscrowDir  string
	EscrowKeys func(context.Context) ([]*age.X25519Identity, error)
	// Notify, if set, receives events, on the goroutine of the method that causes them.
	Notify func(Event)
	// Brief omits the events that report opening and signing a ceremony if other approvals are still needed. One event
	// remains, with the command for the approvers.
	Brief bool
	// Confirm is called before a risky action. It returns nil to proceed, or an error to abort the calling method. If
	// Confirm is nil, every such action fails with [ErrNotConfirmed].
	Confirm func(context.Context, Question) error
}

// Operator acts on a cluster with one person's key. It is not safe for concurrent use. Several Operators may share a
// Client and a Path, but each needs its own [Config].Cluster.
type Operator struct {
	session *session.Session // the client, the pins, the signing key and the callbacks
	verbs   *verbs.Verbs     // sends the requests that the user approves directly, outside a plan
	engine  *engine.Engine   // reviews, approves and follows plans
	drafter *draft.Drafter   // creates plans
}

// New returns an Operator. It sends no request.
func New(config Config) *Operator {
	user := session.User{Key: config.Signer, LoadKey: config.LoadSigner, Brief: config.Brief}
	if config.Notify != nil {
		user.Notify = func(kind EventKind, text string) { config.Notify(Event{Kind: kind, Text: text}) }
	}
	if config.Confirm != nil {
		user.Confirm = func(ctx context.Context, topic Topic, text string) error {
			return config.Confirm(ctx, Question{Topic: topic, Text: text})
		}
	}
	skew := max(cmp.Or(config.ClockSkew, DefaultClockSkew), 0)
	s := session.New(config.Client, config.Cluster, config.Path, skew, user)
	s.Escrow.Keys = config.EscrowKeys
	if config.EscrowDir != "" {
		s.Escrow.Dirs = []string{config.EscrowDir}
	}
	op := &Operator{session: s, verbs: verbs.NewInteractive(s), engine: engine.New(s)}
	op.drafter = &draft.Drafter{Engine: op.engine, Verbs: op.verbs}
	return op
}

// Dial is like [New], but creates the client, which connects on the first request. config must have a Signer and no
// Client. If config.Cluster is nil, it is read from config.Path. Call [Operator.Close] when you are done.
func Dial(config Config) (*Operator, error) {
	if config.Client != nil || config.Signer == nil {
		return nil, session.Invalidf("Dial requires Config.Signer to be set and Config.Client to be nil")
	}
	var err error
	if config.Cluster == nil {
		if config.Cluster, err = client.ReadClusterFile(config.Path); err != nil {
			return nil, err
		}
	}
	connection := config.Cluster.Config(config.Signer)
	connection.File = config.Path
	if config.Client, err = client.New(connection); err != nil {
		return nil, err
	}
	return New(config), nil
}

// Client returns the client, for requests that need no signature. It returns nil for the zero Operator.
func (op *Operator) Client() *client.Client { return cmp.Or(op.session, &session.Session{}).Client }

// Close closes the client.
func (op *Operator) Close() {
	if c := op.Client(); c != nil {
		c.Close()
	}
}
