package operator

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// rekeyTerms name a rekey by the check value of the DKEK that it replaces.
type rekeyTerms struct {
	Former string `json:"former"`
}

func (s rekeyTerms) validate() error {
	kcv, err := dkek.ParseKCV(s.Former)
	return cmp.Or(err, checkEqual("check value", s.Former, kcv.String()))
}

// backupName is that of the backup from before the rekey. It does not depend on the plan, so a later plan finds it.
func (s rekeyTerms) backupName() string { return "before-rekey-" + s.Former + ".backup" }

// settles reports whether a warning of the nodes only asks for a step that the plan has.
func (p *parsedPlan) settles(warning string) bool {
	return warning == safety.EscrowStop && slices.ContainsFunc(p.steps, func(at *planned) bool {
		return at.rekeyed && at.ceremony == fsm.CeremonyEscrow
	})
}

// dealStep generates a new DKEK.
type dealStep struct {
	rekeyTerms
	shareTerms
}

func (s *dealStep) describe(at *planned) (stepFacts, error) {
	facts, err := s.facts(at, "generate a new DKEK")
	facts.details = []string{"the author first writes the backup " + s.backupName()}
	facts.final = "the DKEK " + s.Former + " is replaced"
	facts.pauses = "no key can be created, rotated or imported until devices have the new DKEK"
	facts.newDKEK, facts.answers = true, []Topic{TopicRekey, TopicFewerHolders}
	return facts, cmp.Or(err, s.validate(), checkEqual("DKEK", s.Former, at.plan.doc.KCV))
}

// rewrapStep wraps every key under the new DKEK.
type rewrapStep struct {
	rekeyTerms
	Writer  string `json:"writer"`
	Checker string `json:"checker"`
}

func (s *rewrapStep) describe(at *planned) (stepFacts, error) {
	hosts, err := at.plan.staying(s.Writer, s.Checker)
	if err != nil {
		return stepFacts{}, err
	}
	names := api.RekeyHosts{Writer: hosts[0].Name, Checker: hosts[1].Name}
	return stepFacts{
		text:     "wrap every key under the new DKEK, at " + describe.Hosts(names),
		seesDKEK: []string{names.Writer, names.Checker}, warnings: []string{exposure(names)},
		ceremony: fsm.CeremonyRewrap, fields: []string{"Rewrap"},
	}, s.validate()
}

// refillStep gives one device the new DKEK.
type refillStep struct {
	rekeyTerms
	provisionStep
}

func (s *refillStep) describe(at *planned) (stepFacts, error) {
	facts, err := s.provisionStep.describe(at)
	m, _ := at.plan.member(s.Node)
	if facts.text = "load the new DKEK into the device of " + m.Name; !devicekind.Named(m.DeviceKind).Software {
		facts.text = "erase the device of " + m.Name + ", and load the new DKEK and the keys"
		facts.pauses = "one card or token at a time is out of service while it is erased and filled"
	}
	return facts, cmp.Or(err, s.validate())
}

// dropStep waits until the leader has dropped the former wrapped keys.
type dropStep struct{ rekeyTerms }

func (s *dropStep) describe(*planned) (stepFacts, error) {
	return stepFacts{text: "wait until no key is wrapped under the former DKEK any more"}, s.validate()
}

// retireStep erases the shares of the former DKEK.
type retireStep struct {
	rekeyTerms
	shareTerms
}

func (s *retireStep) describe(at *planned) (stepFacts, error) {
	facts, err := s.facts(at, "erase the shares of the former DKEK "+s.Former+", and replace those of the present one")
	facts.details = []string{"the author first checks that a new backup has every key version of " + s.backupName()}
	facts.final = "no backup from before the DKEK was replaced can be restored afterwards, " +
		"nor such a backup of a program that embeds the nodes; key versions that were destroyed since are lost"
	facts.fields, facts.answers = append(facts.fields, "Retire"), []Topic{TopicRetire}
	return facts, cmp.Or(err, s.validate())
}
