package plan

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// RekeyTerms name a rekey by the check value of the DKEK that it replaces.
type RekeyTerms struct {
	Former string `json:"former"`
}

func (s RekeyTerms) validate() error { return checkKCV(s.Former) }

// BackupName is that of the backup from before the rekey. It does not depend on the plan, so a later plan finds it.
func (s RekeyTerms) BackupName() string { return "before-rekey-" + s.Former + ".backup" }

// EscrowsNewDKEK reports whether the plan makes an escrow after it has replaced the DKEK.
func (p *Plan) EscrowsNewDKEK() bool {
	return slices.ContainsFunc(p.Steps, func(step *Step) bool {
		return step.AfterNewDKEK && step.Ceremony == fsm.CeremonyEscrow
	})
}

// Deal generates a new DKEK.
type Deal struct {
	RekeyTerms
	ShareTerms
}

func (s *Deal) Describe(step *Step) (Facts, error) {
	facts, err := s.facts(step, "generate a new DKEK")
	facts.Details = []string{"the author first writes the backup " + s.BackupName()}
	facts.Final = "the DKEK " + s.Former + " is replaced"
	facts.Pauses = "no key can be created, rotated or imported until devices have the new DKEK"
	facts.NewDKEK = true
	facts.Answers = []session.Topic{session.TopicRekey, session.TopicFewerHolders}
	return facts, cmp.Or(err, s.validate(), verify.Equal("DKEK", s.Former, step.Plan.Doc.KCV))
}

// Rewrap wraps every key under the new DKEK.
type Rewrap struct {
	RekeyTerms
	Writer  string `json:"writer"`
	Checker string `json:"checker"`
}

func (s *Rewrap) Describe(step *Step) (Facts, error) {
	hosts, err := step.Plan.StayingMembers(s.Writer, s.Checker)
	if err != nil {
		return Facts{}, err
	}
	names := api.RekeyHosts{Writer: hosts[0].Name, Checker: hosts[1].Name}
	return Facts{
		Text:     "wrap every key under the new DKEK, at " + describe.RekeyHosts(names),
		SeesDKEK: []string{names.Writer, names.Checker}, Warnings: []string{review.DescribeRewrapExposure(names)},
		Ceremony: fsm.CeremonyRewrap, Fields: []string{"Rewrap"},
	}, s.validate()
}

// Refill gives one device the new DKEK.
type Refill struct {
	RekeyTerms
	Provision
}

func (s *Refill) Describe(step *Step) (Facts, error) {
	facts, err := s.Provision.Describe(step)
	m, _ := step.Plan.Member(s.Node)
	facts.Text = "load the new DKEK into the device of " + m.Name
	if !devicekind.Named(m.DeviceKind).Software {
		facts.Text = "erase the device of " + m.Name + ", and load the new DKEK and the keys"
		facts.Pauses = "one card or token at a time is out of service while it is erased and filled"
	}
	return facts, cmp.Or(err, s.validate())
}

// Drop waits until the leader has dropped the former wrapped keys.
type Drop struct{ RekeyTerms }

func (s *Drop) Describe(step *Step) (Facts, error) {
	facts := Facts{Text: "wait until no key is wrapped under the former DKEK any more"}
	// A thief has the keys without any file.
	if !slices.ContainsFunc(step.Plan.Doc.Members, func(m plandoc.Member) bool { return m.Stolen }) {
		facts.Warnings = []string{"old escrow and share files still open old backups, with all keys that exist now"}
	}
	return facts, s.validate()
}

// Retire erases the shares of the former DKEK.
type Retire struct {
	RekeyTerms
	ShareTerms
}

func (s *Retire) Describe(step *Step) (Facts, error) {
	facts, err := s.facts(step,
		"erase the shares of the former DKEK "+s.Former+", and replace those of the present one")
	facts.Details = []string{"the author first checks that a new backup has every key version of " + s.BackupName()}
	facts.Final = "no backup from before the DKEK was replaced can be restored into this cluster afterwards, " +
		"nor such a backup of a program that embeds the nodes; key versions that were destroyed since are lost"
	facts.Fields = append(facts.Fields, "Retire")
	facts.Answers = []session.Topic{session.TopicRetire}
	return facts, cmp.Or(err, s.validate())
}
