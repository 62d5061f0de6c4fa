package model

import "fmt"

// LyingLeader is the model of what honest nodes do with their shares while D leads and
// lies. D shows each of them any state that signatures allow, operators approve every
// reshare, and in the end D gives its own shares to nobody. A, B and C are honest.
// Sharing 0 is in force; its holders are A, B and D, and two shares are enough.
type LyingLeader struct {
	Fault Fault
}

const (
	// ReplaceReported lets a node replace a share that it has reported on with a
	// share of another sharing that has the same number.
	ReplaceReported Fault = 1 << iota
	// ReportWithoutShare lets a node sign a report although its share is of another
	// sharing with the same number.
	ReportWithoutShare
	// EraseReported lets a node erase a share that it has reported on, when it hears
	// that the sharing was dropped.
	EraseReported
	// TrustOneReport makes a node accept its own report as sufficient proof.
	TrustOneReport
	// TrustOthers makes a node trust reports that others have signed for everybody.
	TrustOthers
)

const (
	honestNodes    = 3
	leader         = Node(honestNodes)
	shareThreshold = 2
)

// Number is an epoch and attempt. Two sharings can have the same number, since the
// leader can show a state in which that number was not used yet.
type Number uint8

const numbers = 4

func (n Number) epoch() uint8   { return [numbers]uint8{1, 2, 2, 3}[n] }
func (n Number) String() string { return [numbers]string{"1.1", "2.1", "2.2", "3.1"}[n] }

// LeaderState has the sharings that operators approved, and what is on the disks of
// honest nodes.
type LeaderState struct {
	Known    uint8
	Sharings [MaxSharings]ApprovedSharing
	Folders  [honestNodes]DataDir
}

// ApprovedSharing is a plan, and what nodes have signed about it.
type ApprovedSharing struct {
	Number           Number
	Source           uint8 // the sharing that it is dealt from
	Holders, Dealers Nodes
	Dealt            Nodes
	Acked, Reported  Nodes // honest nodes only: D signs anything
}

// DataDir has, for each number, 1 + the sharing whose share or proof is there; 0: none.
type DataDir struct {
	Shares, Proofs [numbers]uint8
	Reported       [numbers]bool
}

// LeaderActionKind says what happens in a step.
type LeaderActionKind uint8

const (
	ShowsReshare LeaderActionKind = iota
	Deals
	SavesShare
	SignsReport
	AcceptsProof
	ErasesFormer
	ErasesDropped
)

// LeaderAction is a step of the model.
type LeaderAction struct {
	Kind    LeaderActionKind
	Node    Node
	Sharing uint8
	Number  Number
	Plan    ApprovedSharing // of ShowsReshare
}

func (a LeaderAction) String() string {
	switch a.Kind {
	case ShowsReshare:
		return fmt.Sprintf("D shows a state with sharing %d in force: a reshare to %v, dealt by %v, is approved: sharing %d, number %v",
			a.Plan.Source, a.Plan.Holders, a.Plan.Dealers, a.Sharing, a.Number)
	case Deals:
		return fmt.Sprintf("%v deals sharing %d", a.Node, a.Sharing)
	case SavesShare:
		return fmt.Sprintf("%v writes its share of sharing %d as %v, and acknowledges it", a.Node, a.Sharing, a.Number)
	case SignsReport:
		return fmt.Sprintf("%v has proven sharing %d, and signs its report", a.Node, a.Sharing)
	case AcceptsProof:
		return fmt.Sprintf("%v is shown that sharing %d is in force, and finds its proof good", a.Node, a.Sharing)
	case ErasesFormer:
		return fmt.Sprintf("%v erases its former share %v", a.Node, a.Number)
	}
	return fmt.Sprintf("%v is shown that sharing %d was dropped, and erases its share %v", a.Node, a.Sharing, a.Number)
}

// Start returns a cluster of four nodes, three of them holders.
func (m *LyingLeader) Start() LeaderState {
	s := LeaderState{Known: 1}
	s.Sharings[0].Holders = NodesOf(0, 1, leader)
	for n := range s.Folders {
		folder := &s.Folders[n]
		folder.Proofs[0] = 1
		if s.Sharings[0].Holders.Has(Node(n)) {
			folder.Shares[0], folder.Reported[0] = 1, true
		}
	}
	return s
}

// Next returns all that can happen in a state.
func (m *LyingLeader) Next(s LeaderState) (steps []Step[LeaderState, LeaderAction]) {
	add := func(a LeaderAction, change func(*LeaderState)) {
		after := s
		if change(&after); after != s {
			steps = append(steps, Step[LeaderState, LeaderAction]{a, after})
		}
	}
	if s.Known < MaxSharings {
		for _, plan := range s.plans() {
			add(LeaderAction{Kind: ShowsReshare, Sharing: s.Known, Number: plan.Number, Plan: plan},
				func(s *LeaderState) {
					s.Sharings[s.Known] = plan
					s.Known++
				})
		}
	}
	for i := uint8(1); i < s.Known; i++ {
		for n := range Node(honestNodes) {
			m.addNodeSteps(&s, i, n, add)
		}
	}
	return steps
}

// plans returns the reshares for which D can get approvals next.
func (s *LeaderState) plans() (plans []ApprovedSharing) {
	for i, source := range s.Sharings[:s.Known] {
		for number := range Number(numbers) {
			if number.epoch() <= source.Number.epoch() {
				continue
			}
			for _, holders := range []Nodes{NodesOf(0, 1, leader), NodesOf(0, 2, leader)} {
				for _, dealers := range []Nodes{NodesOf(0, 1), NodesOf(0, leader), NodesOf(1, leader)} {
					if source.Holders.Contains(dealers) {
						plans = append(plans, ApprovedSharing{
							Number: number, Source: uint8(i), Holders: holders, Dealers: dealers,
							Dealt: dealers & NodesOf(leader),
						})
					}
				}
			}
		}
	}
	return plans
}

// holds reports whether a node has its share of exactly this sharing, and not of
// another one with the same number.
func (s *LeaderState) holds(n Node, sharing uint8) bool {
	return s.Folders[n].Shares[s.Sharings[sharing].Number] == sharing+1
}

// addNodeSteps adds what an honest node can do about a sharing.
func (m *LyingLeader) addNodeSteps(s *LeaderState, i uint8, n Node, add func(LeaderAction, func(*LeaderState))) {
	p, folder, self := &s.Sharings[i], &s.Folders[n], NodesOf(n)
	do := func(may bool, kind LeaderActionKind, number Number, change func(*ApprovedSharing, *DataDir)) {
		if may {
			add(LeaderAction{Kind: kind, Node: n, Sharing: i, Number: number},
				func(s *LeaderState) { change(&s.Sharings[i], &s.Folders[n]) })
		}
	}
	receives, has := p.Holders.Has(n), s.holds(n, i)
	do(p.Dealers.Has(n) && s.holds(n, p.Source), Deals, p.Number,
		func(p *ApprovedSharing, _ *DataDir) { p.Dealt |= self })
	do(receives && p.Dealt == p.Dealers && !p.Acked.Has(n) && m.mayStore(folder, p.Number, i), SavesShare, p.Number,
		func(p *ApprovedSharing, f *DataDir) {
			p.Acked |= self
			f.Shares[p.Number] = i + 1
		})
	mayReport := has || m.Fault&ReportWithoutShare != 0 && folder.Shares[p.Number] != 0
	do(receives && p.Acked == p.honestHolders() && mayReport, SignsReport, p.Number,
		func(p *ApprovedSharing, f *DataDir) {
			p.Reported |= self
			f.Reported[p.Number] = true
		})
	do(m.acceptsProof(s, i, n), AcceptsProof, p.Number,
		func(p *ApprovedSharing, f *DataDir) { f.Proofs[p.Number] = i + 1 })
	proven := folder.Proofs[p.Number] == i+1
	for number := range Number(numbers) {
		do(proven && number.epoch() < p.Number.epoch() && (!receives || has), ErasesFormer, number,
			func(_ *ApprovedSharing, f *DataDir) { f.Shares[number] = 0 })
	}
	reported := folder.Reported[p.Number] && m.Fault&EraseReported == 0
	do(has && folder.Proofs[p.Number] == 0 && !reported, ErasesDropped, p.Number,
		func(p *ApprovedSharing, f *DataDir) { f.Shares[p.Number] = 0 })
}

// honestHolders returns the holders that do not lie.
func (p *ApprovedSharing) honestHolders() Nodes { return p.Holders &^ NodesOf(leader) }

// mayStore reports whether a node may keep a share. A node keeps only one share of an
// epoch, and does not replace a share on which it has reported.
func (m *LyingLeader) mayStore(f *DataDir, number Number, sharing uint8) bool {
	for other := range Number(numbers) {
		if f.Shares[other] != 0 && other != number && other.epoch() == number.epoch() {
			return false
		}
	}
	there := f.Shares[number]
	return there == 0 || there == sharing+1 || !f.Reported[number] || m.Fault&ReplaceReported != 0
}

// acceptsProof reports whether a node accepts the proof of a sharing. All holders must have signed
// that they have their share, and must have reported; this node too, if it is a holder.
func (m *LyingLeader) acceptsProof(s *LeaderState, sharing uint8, n Node) bool {
	p := &s.Sharings[sharing]
	reports := p.Reported == p.honestHolders()
	switch {
	case m.Fault&TrustOneReport != 0:
		reports = !p.Holders.Has(n) || p.Reported.Has(n)
	case m.Fault&TrustOthers != 0:
		reports = true
	}
	return p.Acked == p.honestHolders() && reports && (s.Folders[n].Shares[p.Number] == 0 || s.holds(n, sharing))
}

// HonestDurable is the property of this model.
const HonestDurable Property = "durability: honest nodes have enough shares of one sharing, whatever the leader says"

// Broken names the property if a step violates it.
func (m *LyingLeader) Broken(_ LeaderState, step Step[LeaderState, LeaderAction]) []Property {
	s := &step.After
	for i := range s.Known {
		have := 0
		for n := range s.Sharings[i].honestHolders().All() {
			if s.holds(n, i) {
				have++
			}
		}
		if have >= shareThreshold {
			return nil
		}
	}
	return []Property{HonestDurable}
}
