package model

import "fmt"

// Plan is the model of what the programs of people sign while they follow a plan (node/operator/internal/gate).
//
// The plan has three steps: a reshare, a backup that only its author can see, and the deal of a new DKEK. One of three
// members lies and leads. It gives any answer, and writes another log for each of the two honest members. One signature
// approves a ceremony: the author and the approver each stand for enough people who sign alike.
//
// node/operator/plan_model_test.go compares its verdicts with those of the real check, by the texts of its actions.
type Plan struct {
	// AuthorLies lets the author sign everything. The properties are then about the approver alone.
	AuthorLies bool
	// Cancels lets an operator cancel the plan, and the nodes forget that.
	Cancels bool
	Fault   Fault
}

const (
	// SkipTerms signs a ceremony without comparing its fields with the step.
	SkipTerms Fault = 1 << iota
	// SkipPlanID signs a ceremony that names the same step of another plan.
	SkipPlanID
	// SkipOrder signs without asking whether the earlier steps are done.
	SkipOrder
	// SkipDue signs without asking whether the step itself is done.
	SkipDue
	// SkipLogged signs without asking whether the ceremony is in the log.
	SkipLogged
	// TrustOneMember takes the answer of one member for that of a majority.
	TrustOneMember
	// SkipAuthor lets the approver sign a ceremony that the author has not signed.
	SkipAuthor
	// RepeatUnconfirmed signs a second ceremony for a step without a question.
	RepeatUnconfirmed
	// RecordLate writes the journal after the signature.
	RecordLate
	// ForgetCancel keeps a cancellation only in memory.
	ForgetCancel
)

// The properties of [Plan].
const (
	AsPlanned   Property = "plan: a signed ceremony is of this plan, and has the terms of its step"
	InOrder     Property = "plan: a step is signed only after an honest member has shown the earlier ones as done"
	StillDue    Property = "plan: a step that all honest members show as done is not admitted"
	NotHidden   Property = "plan: a ceremony that no honest member has in its log is not admitted"
	BackupFirst Property = "plan: if the author is honest, the deal is signed only after the backup"
	OncePerStep Property = "plan: a second ceremony for a step is signed only after a person has agreed"
	StaysEnded  Property = "plan: a person whose program has seen the cancellation signs nothing more"
)

// The steps that have a ceremony, the people, and the ceremonies that a node can make for each step.
const (
	reshareStep, dealStep = 0, 1
	author, approver      = 0, 1

	firstTry, secondTry, altered, replayed = 1, 2, 3, 4
)

// planCeremony is zero for none. The two tries differ only in the fields that a node may choose.
type planCeremony struct{ step, variant uint8 }

func (c planCeremony) String() string {
	return [...]string{"", "the first", "a second", "an altered", "another plan's"}[c.variant] +
		[...]string{" reshare", " deal"}[c.step]
}

func (c planCeremony) bit() uint8 { return 1 << (4*c.step + c.variant - 1) }

// planLog is the state of an honest member.
type planLog struct {
	open planCeremony
	done [2]bool
}

// planProgram is what the program of a person loses in a crash.
type planProgram struct {
	admitted planCeremony
	halfDone bool // it has written the journal, or with RecordLate it has signed
	stopped  bool // by a cancellation
}

type planPerson struct {
	planProgram
	journal   [2]uint8 // for each step, the variant that was recorded last
	signed    uint8    // the bits of ceremonies
	sawCancel bool
}

// PlanState has the logs of the honest members, and what the people have done.
type PlanState struct {
	logs     [2]planLog
	people   [2]planPerson
	agreed   [2]bool // for each step: somebody has agreed to repeat it
	backedUp bool
}

type planVerb string

const (
	logsOpen   planVerb = "logs the opening of"
	logsDone   planVerb = "logs the success of"
	logsFailed planVerb = "logs the failure of"
	admits     planVerb = "admits"
	records    planVerb = "records"
	signs      planVerb = "signs"
	crashes    planVerb = "crashes and starts again"
	backsUp    planVerb = "writes the backup"
	seesCancel planVerb = "sees a cancellation"
)

// PlanAction is a step of the model.
type PlanAction struct {
	verb     planVerb
	who      int // a member or a person, depending on the verb
	ceremony planCeremony
}

func (a PlanAction) String() string {
	who := [...]string{"the author", "the approver"}[a.who]
	if a.verb == logsOpen || a.verb == logsDone || a.verb == logsFailed {
		who = Node(a.who).String()
	}
	if a.ceremony.variant == 0 {
		return fmt.Sprint(who, " ", a.verb)
	}
	return fmt.Sprint(who, " ", a.verb, " ", a.ceremony)
}

func (m *Plan) has(f Fault) bool { return m.Fault&f != 0 }

// Start returns a plan that both people have reviewed.
func (m *Plan) Start() (s PlanState) {
	if m.AuthorLies {
		s.people[author].signed = 0xff
	}
	return s
}

// planSteps collects the steps from one state.
type planSteps struct {
	PlanState
	steps []Step[PlanState, PlanAction]
}

func (from *planSteps) add(may bool, a PlanAction, change func(*PlanState)) {
	if !may {
		return
	}
	after := from.PlanState
	if change(&after); after != from.PlanState {
		from.steps = append(from.steps, Step[PlanState, PlanAction]{a, after})
	}
}

var planCeremonies = []planCeremony{
	{reshareStep, firstTry}, {reshareStep, secondTry}, {reshareStep, replayed},
	{dealStep, firstTry}, {dealStep, altered},
}

// Next returns all that can happen in a state.
func (m *Plan) Next(s PlanState) []Step[PlanState, PlanAction] {
	from := &planSteps{PlanState: s}
	for member := range s.logs {
		from.addEntries(member)
	}
	m.addPersonSteps(from, approver)
	if !m.AuthorLies {
		m.addPersonSteps(from, author)
		from.add(m.majority(&s, reshared), PlanAction{verb: backsUp}, func(s *PlanState) { s.backedUp = true })
	}
	return from.steps
}

// addEntries adds what the leader can put into a member's log. The member knows no plan, and checks only signatures.
func (from *planSteps) addEntries(member int) {
	open := from.logs[member].open
	if open.variant == 0 {
		// The gate asks about one ceremony at a time, so two open ones would only add states.
		alone := from.logs[1-member].open.variant == 0
		for _, c := range planCeremonies {
			from.add(alone, PlanAction{logsOpen, member, c}, func(s *PlanState) { s.logs[member].open = c })
		}
		return
	}
	from.add(true, PlanAction{logsFailed, member, open}, func(s *PlanState) { s.logs[member].open = planCeremony{} })
	approved := (from.people[author].signed|from.people[approver].signed)&open.bit() != 0
	from.add(approved, PlanAction{logsDone, member, open}, func(s *PlanState) {
		s.logs[member].open, s.logs[member].done[open.step] = planCeremony{}, true
	})
}

// addPersonSteps adds what the program of a person can do. A person who declines a question ends it, as a crash does.
func (m *Plan) addPersonSteps(from *planSteps, who int) {
	p, c := from.people[who], from.people[who].admitted
	do := func(may bool, verb planVerb, c planCeremony, change func(*PlanState, *planPerson)) {
		from.add(may, PlanAction{verb, who, c}, func(s *PlanState) { change(s, &s.people[who]) })
	}
	do(true, crashes, planCeremony{}, func(_ *PlanState, p *planPerson) {
		p.planProgram = planProgram{stopped: p.stopped && !m.has(ForgetCancel)}
	})
	do(m.Cancels, seesCancel, planCeremony{}, func(_ *PlanState, p *planPerson) {
		p.planProgram, p.sawCancel = planProgram{stopped: true}, true
	})
	if c.variant == 0 {
		for _, c := range planCeremonies {
			do(m.admits(&from.PlanState, who, c), admits, c, func(_ *PlanState, p *planPerson) { p.admitted = c })
		}
		return
	}
	verb := records
	if p.halfDone != m.has(RecordLate) {
		verb = signs
	}
	do(true, verb, c, func(s *PlanState, p *planPerson) {
		if last := p.journal[c.step]; last != 0 && last != c.variant && !m.has(RepeatUnconfirmed) {
			s.agreed[c.step] = true
		}
		if verb == signs {
			p.signed |= c.bit()
		} else {
			p.journal[c.step] = c.variant
		}
		if p.halfDone = !p.halfDone; !p.halfDone {
			p.admitted = planCeremony{}
		}
	})
}

// admits is the gate.
func (m *Plan) admits(s *PlanState, who int, c planCeremony) bool {
	switch {
	case s.people[who].stopped,
		c.variant == altered && !m.has(SkipTerms),
		c.variant == replayed && !m.has(SkipPlanID),
		c.step == dealStep && !m.majority(s, reshared) && !m.has(SkipOrder),
		!m.majority(s, c.isDue) && !m.has(SkipDue),
		!m.majority(s, c.isOpen) && !m.has(SkipLogged):
		return false
	case who == author:
		return c.step != dealStep || s.backedUp
	}
	return s.people[author].signed&c.bit() != 0 || m.has(SkipAuthor)
}

func reshared(l planLog) bool                { return l.done[reshareStep] }
func (c planCeremony) isDue(l planLog) bool  { return !l.done[c.step] }
func (c planCeremony) isOpen(l planLog) bool { return l.open == c }

// majority reports whether two members can confirm something. The one that lies confirms everything.
func (m *Plan) majority(s *PlanState, shows func(planLog) bool) bool {
	return s.anyLog(shows) || m.has(TrustOneMember)
}

func (s *PlanState) anyLog(shows func(planLog) bool) bool {
	return shows(s.logs[0]) || shows(s.logs[1])
}

// Broken names the properties that an admission or a signature violates.
func (m *Plan) Broken(_ PlanState, step Step[PlanState, PlanAction]) []Property {
	var v violations
	switch s, c := &step.After, step.Action.ceremony; step.Action.verb {
	case admits:
		v.addUnless(s.anyLog(c.isDue), StillDue)
		v.addUnless(s.anyLog(c.isOpen), NotHidden)
	case signs:
		signed, both := s.people[approver].signed,
			planCeremony{c.step, firstTry}.bit()|planCeremony{c.step, secondTry}.bit()
		if !m.AuthorLies {
			signed |= s.people[author].signed
		}
		v.addUnless(c.variant <= secondTry, AsPlanned)
		v.addUnless(c.step != dealStep || s.anyLog(reshared), InOrder)
		v.addUnless(c.step != dealStep || s.backedUp || m.AuthorLies, BackupFirst)
		v.addUnless(signed&both != both || s.agreed[c.step], OncePerStep)
		v.addUnless(!s.people[step.Action.who].sawCancel, StaysEnded)
	}
	return v
}
