// Package plandoc parses plan documents and verifies their signatures, for package operator and for nodes that are
// being set up. Its API may change in any release.
//
// A plan is a list of steps that each approver reviews and signs once. Start with [Parse], which accepts only
// canonical JSON. [Init] is the only kind of step that this package interprets.
package plandoc

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// Format is the supported version of the document format.
	Format = 1
	// MaxSteps is the largest number of steps in a plan.
	MaxSteps = 10_000
	// MaxLifetime is the longest time from the creation of a plan to its deadline.
	MaxLifetime = 30 * 24 * time.Hour
	// ReportTTL is how long a program that works on a plan counts as running after its latest progress report.
	ReportTTL = 15 * time.Second
)

// These signature domains separate the approval of a plan from its cancellation. In both, the signed message is the
// plan's ID in hexadecimal, which is short enough for every card to sign.
const (
	DomainApproval fsm.Domain = "plan"
	DomainCancel   fsm.Domain = "plan-cancel"
)

// A Document contains everything that the approvers of a plan agree to.
type Document struct {
	Format int `json:"format"`
	// Intention identifies the author's command, so that the command finds its plan when it is repeated.
	// It is only a lookup key, and authorises nothing.
	Intention string    `json:"intention"`
	Reason    string    `json:"reason,omitempty"`
	Author    string    `json:"author"` // the fingerprint of the operator who executes the steps
	Nonce     string    `json:"nonce"`
	Created   time.Time `json:"created"`
	Deadline  time.Time `json:"deadline"`
	// Cluster is empty if the plan creates the cluster.
	Cluster     string          `json:"cluster,omitempty"`
	Incarnation uint64          `json:"incarnation"`
	Operators   api.OperatorSet `json:"operators"` // the operator set when the plan starts
	// Epoch and KCV (key check value) identify the sharing of the DKEK when the plan starts, if there is one.
	Epoch   uint64   `json:"epoch,omitempty"`
	KCV     string   `json:"kcv,omitempty"`
	Members []Member `json:"members"`
	Steps   []Step   `json:"steps"`
	// NotLost lists the serial numbers of devices that may receive the DKEK although they are recorded as lost. Read
	// it through [Document.NotLostSerials].
	NotLost []string `json:"not_lost,omitempty"`
}

// NotLostSerials returns d.NotLost, together with the devices that a stored plan of release 0.8.0 or earlier names by
// markers in its reason.
func (d *Document) NotLostSerials() []string {
	return append(marker.NotLostSerials(d.Reason), d.NotLost...)
}

// A Summary holds the fields of a posted document that a node needs in order to report a stalled plan.
type Summary struct {
	Author, Intention string
	Incarnation       uint64
	Created, Deadline time.Time
	Steps             int
}

// Summarise parses a document and returns its Summary, or the zero Summary if the document is invalid.
func Summarise(content []byte) Summary {
	d, err := Parse(content)
	if err != nil {
		return Summary{}
	}
	return Summary{d.Author, d.Intention, d.Incarnation, d.Created, d.Deadline, len(d.Steps)}
}

// Member is a node that is a member at some time during the plan.
type Member struct {
	api.Endpoint
	// Joins is set if the node is not yet a member when the plan starts.
	Joins bool `json:"joins,omitempty"`
	// Leaves is set if the plan removes the node. The node receives no share, and is not queried about progress.
	Leaves bool `json:"leaves,omitempty"`
	// Stolen is set if a leaving node must also not open a ceremony or deal a share. It requires Leaves.
	Stolen bool `json:"stolen,omitempty"`
	// DeviceKind and DeviceSerial, if set, identify the only device of this node into which a create or provision
	// step may load the DKEK.
	DeviceKind   string `json:"device_kind,omitempty"`
	DeviceSerial string `json:"device_serial,omitempty"`
}

// RecordsTheft reports whether one of a plan's members is marked as stolen.
func RecordsTheft(members []Member) bool {
	return slices.ContainsFunc(members, func(m Member) bool { return m.Stolen })
}

// A Step is one action of a plan. Terms holds its parameters, whose structure depends on Kind.
type Step struct {
	Kind  string          `json:"kind"`
	Terms json.RawMessage `json:"terms"`
}

// KindInit is the kind of the step that initialises a cluster. Its terms are an [Init].
const KindInit = "init"

// Init specifies which node initialises the cluster, and with which settings.
type Init struct {
	Name        string `json:"name"`
	Node        string `json:"node"` // the node's ID
	DualControl bool   `json:"dual_control"`
	// RebuiltFrom is set only in the stored plan of a rebuild, which nodes refuse.
	RebuiltFrom []string `json:"rebuilt_from,omitempty"`
	// Policy is the initial policy, or nil for the default. Its DualControl, Rebuilding and RequireAudit are ignored.
	Policy *api.Policy `json:"policy,omitempty"`
	// RequireAudit makes the cluster start with required auditing.
	RequireAudit bool `json:"require_audit,omitempty"`
}

// InitTerms returns the terms of the first step, and reports whether that step initialises a new cluster.
func (d *Document) InitTerms() (terms Init, ok bool) {
	if d.Cluster != "" || len(d.Steps) == 0 || d.Steps[0].Kind != KindInit {
		return Init{}, false
	}
	err := DecodeCanonical(d.Steps[0].Terms, &terms)
	return terms, err == nil
}

// DecodeCanonical decodes JSON, and returns an error unless content is exactly what [json.Marshal] produces for the
// result. This prevents two readers from interpreting the same signed bytes differently.
func DecodeCanonical[T any](content []byte, into T) error {
	if err := textfile.JSON(content, into, true /* strict */); err != nil {
		return err
	}
	if canonical, err := json.Marshal(into); err != nil || !bytes.Equal(canonical, content) {
		return errors.New("the JSON is not in canonical form")
	}
	return nil
}

// Parse decodes a document and checks that it is well formed. It checks neither signatures nor the terms of the steps.
func Parse(content []byte) (*Document, error) {
	if len(content) > api.MaxPlan {
		return nil, fmt.Errorf("the plan has %d bytes, but the limit is %d", len(content), api.MaxPlan)
	}
	d := &Document{}
	if err := DecodeCanonical(content, d); err != nil {
		return nil, fmt.Errorf("the plan is damaged, or from a newer release: %w", err)
	}
	switch lifetime := d.Deadline.Sub(d.Created); {
	case d.Format != Format:
		return nil, fmt.Errorf("the plan has format %d, but this release supports only format %d: "+
			"use the release that created the plan", d.Format, Format)
	case len(d.Steps) > MaxSteps:
		return nil, fmt.Errorf("the plan has %d steps, but the limit is %d: "+
			"split the change into smaller plans", len(d.Steps), MaxSteps)
	case lifetime < time.Minute || lifetime > MaxLifetime:
		return nil, fmt.Errorf("a plan's lifetime must be between 1m and %s", words.Duration(MaxLifetime))
	case !isShortLine(d.Intention) || !isShortLine(d.Reason):
		return nil, fmt.Errorf("a plan's reason and intention must each be one line of at most %d bytes", maxTextLen)
	}
	if err := fsm.ValidateNotLost(d.NotLost); err != nil {
		return nil, err
	}
	return d, checkMembers(d.Members)
}

// maxTextLen limits a plan's reason and intention. It reserves 128 bytes of a ceremony's reason for the text that
// identifies the plan and the step.
const maxTextLen = fsm.MaxReasonLen - 128

func isShortLine(text string) bool { return len(text) <= maxTextLen && api.OneLine(text) == text }

// checkMembers checks that the members are well formed and distinct. Two may share a name if exactly one leaves, so
// that a new node can take over the name of the node that it replaces.
func checkMembers(members []Member) error {
	const idDigits, fingerprintDigits = 32, 64 // in hexadecimal
	if limit := fsm.MaxVoters + fsm.MaxNonvoters; len(members) == 0 || len(members) > limit {
		return fmt.Errorf("a plan must have from 1 to %d members", limit)
	}
	for i, m := range members {
		validIDs := fsm.ValidateName(m.Name) == nil && len(m.ID) == idDigits && len(m.Fingerprint) == fingerprintDigits
		flagsConflict := (m.Stolen && !m.Leaves) || (m.Joins && m.Leaves)
		if !validIDs || flagsConflict {
			return fmt.Errorf("member %d of the plan is malformed, so the plan cannot be used: create a new plan", i+1)
		}
		for _, other := range members[:i] {
			namesConflict := m.Name == other.Name && m.Leaves == other.Leaves
			if m.ID == other.ID || m.Fingerprint == other.Fingerprint || namesConflict {
				return fmt.Errorf("the members %s and %s of the plan have the same name, ID or key: "+
					"list each node once, under a name of its own", other.Name, m.Name)
			}
		}
	}
	return nil
}

// VerifySigner looks up the operator with the given fingerprint, and reports whether signature is that operator's
// signature of the plan ID id in domain.
func VerifySigner(
	operators []api.OperatorKey, domain fsm.Domain, id, fingerprint string, signature []byte,
) (api.OperatorKey, bool) {
	for _, o := range operators {
		if fsm.FingerprintOf(o.Public).String() == fingerprint {
			return o, fsm.VerifyMessage(o.Public, domain, []byte(id), signature) == nil
		}
	}
	return api.OperatorKey{}, false
}
