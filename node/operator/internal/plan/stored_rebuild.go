package plan

import (
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Earlier releases rebuilt a cluster from a backup with the steps in this file. Nodes and journals may still store such
// plans, so they are decoded and described. They cannot be approved or run.

// ErrRebuild is the refusal of a stored plan that rebuilds a cluster.
var ErrRebuild = cause.RebuildUnfinished.New("the plan rebuilds a cluster, which this release cannot do")

// Import is the step that imported the keys of the author's backup.
type Import struct {
	Backup   string    `json:"backup"`   // the backup's hash
	Made     time.Time `json:"made"`     // when the backup was created
	Versions int       `json:"versions"` // the number of key versions to import
	Digest   string    `json:"digest"`   // the digest of the key versions

	// Unsigned records that the approvers accept a backup that no member has signed.
	Unsigned bool `json:"unsigned,omitempty"`

	// Records is nil in a stored plan that release 0.5.0 wrote.
	Records *Records `json:"records,omitempty"`
}

// Records counts the records that the new cluster inherits from the backup. They preserve what the old cluster has
// destroyed or removed, and who else has the DKEK. See [fsm.InheritedRecord].
type Records struct {
	Digest    string `json:"digest"`    // identifies the batches of the records
	Destroyed int    `json:"destroyed"` // destroyed key versions
	Clients   int    `json:"clients"`   // clients that were removed or are left out
	Keys      int    `json:"keys"`      // keys of removed operators and members
	Devices   int    `json:"devices"`   // devices of past and current members
	Files     int    `json:"files"`     // escrows and exports
}

func (s *Import) Describe(*Step) (Facts, error) {
	text := "import " + words.Count(s.Versions, "key version") + " from the backup of " + words.Time(s.Made)
	return Facts{Text: text, Evidence: ByAuthor}, nil
}

// Resume is the step that completed a rebuild and set the policy.
type Resume struct {
	Policy api.Policy `json:"policy"`
}

// OperatorsAfter returns set unchanged. It implements [governingStep], because a change of the policy creates the next
// numbered operator set even if the operators stay the same.
func (s *Resume) OperatorsAfter(set fsm.OperatorSet) fsm.OperatorSet { return set }

func (s *Resume) Describe(*Step) (Facts, error) {
	return Facts{
		Text: "end the rebuild, and set the policy", Details: []string{describe.Policy(s.Policy)}, Evidence: ByAuthor,
	}, nil
}
