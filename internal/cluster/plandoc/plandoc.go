// Package plandoc has the document of a plan and its signatures, for package operator and for nodes that are being set
// up. Of the steps it knows only Init. Programs outside this module cannot import it.
package plandoc

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// Format is the first field of every document.
	Format = 1
	// MaxSteps is the largest number of steps in a plan.
	MaxSteps = 10_000
	// MaxLifetime is the longest time from the creation of a plan to its deadline.
	MaxLifetime = 30 * 24 * time.Hour
	// ReportTTL is the time after which a program that has not reported again counts as stopped.
	ReportTTL = 15 * time.Second
)

// The message in both domains is the plan's ID in hexadecimal, which is short enough for every card.
const (
	DomainApproval fsm.Domain = "plan"
	DomainCancel   fsm.Domain = "plan-cancel"
)

// Document is all that the approvers of a plan agree to.
type Document struct {
	Format int `json:"format"`
	// Intention identifies the author's command, so that it finds its plan again. Nothing is concluded from it.
	Intention string    `json:"intention"`
	Reason    string    `json:"reason,omitempty"`
	Author    string    `json:"author"` // the fingerprint of the operator who carries the steps out
	Nonce     string    `json:"nonce"`
	Created   time.Time `json:"created"`
	Deadline  time.Time `json:"deadline"`
	// Cluster is empty if the plan creates the cluster.
	Cluster     string          `json:"cluster,omitempty"`
	Incarnation uint64          `json:"incarnation"`
	Operators   api.OperatorSet `json:"operators"` // at the start
	// Epoch and KCV are those of the sharing at the start, if there is one.
	Epoch   uint64   `json:"epoch,omitempty"`
	KCV     string   `json:"kcv,omitempty"`
	Members []Member `json:"members"`
	Steps   []Step   `json:"steps"`
}

// Summary is what a node reads of a posted document, in order to report a plan that has stopped.
type Summary struct {
	Author, Intention string
	Incarnation       uint64
	Created, Deadline time.Time
	Steps             int
}

// Summarise returns the zero Summary for content that is no document.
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
	// Joins says that it is not a member at the start.
	Joins bool `json:"joins,omitempty"`
	// Leaves says that the plan removes it. It is sent no share, and is not asked about the progress.
	Leaves bool `json:"leaves,omitempty"`
	// Stolen says that it leaves, and may not open a ceremony or deal a share either.
	Stolen bool `json:"stolen,omitempty"`
	// DeviceKind and DeviceSerial, where set, name the only device that a create or provision may fill at this node.
	DeviceKind   string `json:"device_kind,omitempty"`
	DeviceSerial string `json:"device_serial,omitempty"`
}

// Step is one step, whose terms depend on its kind.
type Step struct {
	Kind  string          `json:"kind"`
	Terms json.RawMessage `json:"terms"`
}

// KindInit is the kind of the step that begins a cluster. Its terms are an [Init].
const KindInit = "init"

// Init says which node begins the cluster, and how.
type Init struct {
	Name        string `json:"name"`
	Node        string `json:"node"` // its ID
	DualControl bool   `json:"dual_control"`
	// RebuiltFrom makes the cluster begin as a rebuild of those with these IDs, newest first.
	RebuiltFrom []string `json:"rebuilt_from,omitempty"`
	// Policy is the first policy; nil is the default. Its DualControl, Rebuilding and RequireAudit are ignored.
	Policy *api.Policy `json:"policy,omitempty"`
	// RequireAudit makes the cluster start with required auditing.
	RequireAudit bool `json:"require_audit,omitempty"`
}

// InitTerms returns the terms of the first step, if that begins a cluster.
func (d *Document) InitTerms() (terms Init, ok bool) {
	ok = d.Cluster == "" && len(d.Steps) > 0 && d.Steps[0].Kind == KindInit && DecodeCanonical(d.Steps[0].Terms, &terms) == nil
	return terms, ok
}

// DecodeCanonical accepts only the bytes that json.Marshal gives for the result, so that no two readers can disagree.
func DecodeCanonical[T any](content []byte, into T) error {
	if err := textfile.JSON(content, into, true); err != nil {
		return err
	}
	if canonical, err := json.Marshal(into); err != nil || !bytes.Equal(canonical, content) {
		return errors.New("it is not in the canonical form")
	}
	return nil
}

// Parse reads a document and checks its form.
func Parse(content []byte) (*Document, error) {
	if len(content) > api.MaxPlan {
		return nil, fmt.Errorf("the plan has %d bytes, and the limit is %d", len(content), api.MaxPlan)
	}
	d := &Document{}
	if err := DecodeCanonical(content, d); err != nil {
		return nil, fmt.Errorf("the plan is damaged, or from a newer release: %w", err)
	}
	switch lifetime := d.Deadline.Sub(d.Created); {
	case d.Format != Format:
		return nil, fmt.Errorf("the plan has format %d, and this program reads %d", d.Format, Format)
	case len(d.Steps) > MaxSteps:
		return nil, fmt.Errorf("the plan has %d steps, and the limit is %d", len(d.Steps), MaxSteps)
	case lifetime < time.Minute || lifetime > MaxLifetime:
		return nil, fmt.Errorf("a plan must last from a minute to %s", words.Duration(MaxLifetime))
	case !isShortLine(d.Intention) || !isShortLine(d.Reason):
		return nil, fmt.Errorf("a plan's reason and intention must each be one line of at most %d bytes", maxTextLen)
	}
	return d, checkMembers(d.Members)
}

// maxTextLen leaves room for the plan and the step in the reason of a ceremony.
const maxTextLen = fsm.MaxReasonLen - 128

func isShortLine(text string) bool { return len(text) <= maxTextLen && api.OneLine(text) == text }

func checkMembers(members []Member) error {
	if limit := fsm.MaxVoters + fsm.MaxNonvoters; len(members) == 0 || len(members) > limit {
		return fmt.Errorf("a plan must have from 1 to %d members", limit)
	}
	for i, m := range members {
		if fsm.ValidateName(m.Name) != nil || len(m.ID) != 32 || len(m.Fingerprint) != 64 ||
			m.Stolen && !m.Leaves || m.Joins && m.Leaves {
			return fmt.Errorf("member %d of the plan is malformed", i+1)
		}
		for _, other := range members[:i] {
			if m.ID == other.ID || m.Fingerprint == other.Fingerprint ||
				m.Name == other.Name && m.Leaves == other.Leaves {
				return fmt.Errorf("the members %s and %s of the plan have the same name, ID or key", other.Name, m.Name)
			}
		}
	}
	return nil
}

// VerifySigner returns the operator with this fingerprint, and whether the signature is theirs for the plan with this ID.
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
