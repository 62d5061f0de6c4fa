package model

import "fmt"

// LyingRekey is the model of which shares honest nodes erase in a rekey while D leads and lies, as in [LyingLeader].
// Sharing 0 of DKEK 0 is in force; its holders are A, B and D. Epochs ascend with the sharings. Operators approve every
// reshare and every new DKEK. They approve a retire only once all keys are wrapped under the DKEK that it deals.
type LyingRekey struct {
	Sharings uint8 // that are approved besides the first, 3 at most
	Fault    Fault
}

const (
	// KeepNamedOnly lets a proof erase all earlier shares except the one that its plan names as former.
	KeepNamedOnly Fault = 1 << iota
	// RetireUnsigned lets a plan retire a DKEK although operators have approved only a reshare.
	RetireUnsigned
)

// RekeyPlan is a sharing that operators have approved. Its DKEK is the number of the sharing that dealt it first.
type RekeyPlan struct {
	Source, DKEK     uint8
	Former           uint8 // a sharing of DKEK 0, if DKEK is another
	Retires, Signed  bool  // the plan says so; operators know that
	Holders, Dealers Nodes
	Dealt, Reported  Nodes // honest nodes only
}

// LyingRekeyState has the approved sharings, and what is on the disks of honest nodes.
type LyingRekeyState struct {
	Known          uint8
	Plans          [4]RekeyPlan
	Shares, Proofs [4]Nodes
	Noted          Nodes // they have checked a retire
}

// LyingRekeyAction is a step of the model.
type LyingRekeyAction struct {
	Kind    LeaderActionKind
	Node    Node
	Sharing uint8
	Plan    RekeyPlan // of ShowsReshare
}

func (a LyingRekeyAction) String() string {
	if a.Kind == ShowsReshare {
		return fmt.Sprintf("sharing %d is approved: %+v", a.Sharing, a.Plan)
	}
	return fmt.Sprintf("%v %s sharing %d", a.Node,
		map[LeaderActionKind]string{
			Deals: "deals", SignsReport: "keeps and reports on",
			AcceptsProof: "sees the proof of", ErasesFormer: "erases",
		}[a.Kind],
		a.Sharing)
}

// Start returns a cluster of four nodes, three of them holders.
func (m *LyingRekey) Start() LyingRekeyState {
	s := LyingRekeyState{Known: 1}
	s.Plans[0].Holders, s.Shares[0], s.Proofs[0] = NodesOf(0, 1), NodesOf(0, 1), First(honestNodes)
	return s
}

// plans returns the sharings for which D can get approvals next. It deals each, and needs one honest dealer.
func (s *LyingRekeyState) plans() (plans []RekeyPlan) {
	for i, source := range s.Plans[:s.Known] {
		if s.Shares[i] == 0 {
			continue
		}
		next := RekeyPlan{Source: uint8(i), DKEK: source.DKEK, Former: source.Former, Retires: source.Retires}
		for _, next.Holders = range []Nodes{NodesOf(0, 1), NodesOf(0, 2)} {
			next.Dealers = source.Holders.lowest(1)
			plans = append(plans, next)
			if retire := next; source.DKEK != 0 && !source.Retires {
				retire.Retires = true
				plans = append(plans, retire)
				retire.Signed = true
				plans = append(plans, retire)
			}
		}
		if source.DKEK == 0 {
			plans = append(plans, RekeyPlan{
				Source: uint8(i), DKEK: s.Known, Former: uint8(i), Holders: source.Holders, Dealers: source.Holders,
			})
		}
	}
	return plans
}

// Next returns all that can happen in a state.
func (m *LyingRekey) Next(s LyingRekeyState) (steps []Step[LyingRekeyState, LyingRekeyAction]) {
	add := func(may bool, a LyingRekeyAction, change func(*LyingRekeyState)) {
		if after := s; may {
			if change(&after); after != s {
				steps = append(steps, Step[LyingRekeyState, LyingRekeyAction]{a, after})
			}
		}
	}
	if s.Known <= m.Sharings {
		for _, plan := range s.plans() {
			add(true, LyingRekeyAction{Kind: ShowsReshare, Sharing: s.Known, Plan: plan},
				func(s *LyingRekeyState) { s.Plans[s.Known] = plan; s.Known++ })
		}
	}
	for n := range Node(honestNodes) {
		for i := range s.Known {
			p, self := &s.Plans[i], NodesOf(n)
			do := func(may bool, kind LeaderActionKind, change func(*LyingRekeyState)) {
				add(may, LyingRekeyAction{Kind: kind, Node: n, Sharing: i}, change)
			}
			do(p.Dealers.Has(n) && m.mayDeal(&s, i, n), Deals, func(s *LyingRekeyState) { s.Plans[i].Dealt |= self })
			do(i > 0 && p.Holders.Has(n) && p.Dealt == p.Dealers && !p.Reported.Has(n), SignsReport,
				func(s *LyingRekeyState) {
					s.Plans[i].Reported, s.Shares[i] = p.Reported|self, s.Shares[i]|self
					if p.Signed || p.Retires && m.Fault&RetireUnsigned != 0 {
						s.Noted |= self
					}
				})
			do(p.Reported == p.Holders, AcceptsProof, func(s *LyingRekeyState) { s.Proofs[i] |= self })
			do(m.mayErase(&s, i, n), ErasesFormer, func(s *LyingRekeyState) { s.Shares[i] &^= self })
		}
	}
	return steps
}

// mayDeal reports whether a node deals. For a new DKEK, the former sharing must be the newest that it has seen proven.
func (m *LyingRekey) mayDeal(s *LyingRekeyState, sharing uint8, n Node) bool {
	p := &s.Plans[sharing]
	if p.DKEK == sharing {
		for i := p.Source + 1; i < s.Known; i++ {
			if s.Proofs[i].Has(n) {
				return false
			}
		}
	}
	return s.Shares[p.Source].Has(n) &&
		(p.Signed || p.Retires == s.Plans[p.Source].Retires || m.Fault&RetireUnsigned != 0)
}

// mayErase reports whether a node may erase a share. A proof allows the erasure of older shares of its own DKEK, and
// of the DKEK that it retires. A node does not know the check value of a new DKEK until it has seen its proof.
func (m *LyingRekey) mayErase(s *LyingRekeyState, sharing uint8, n Node) bool {
	own := &s.Plans[sharing]
	for i := sharing + 1; i < s.Known; i++ {
		p := &s.Plans[i]
		if !s.Proofs[i].Has(n) || p.Holders.Has(n) && !s.Shares[i].Has(n) {
			continue
		}
		same := own.DKEK == p.DKEK || own.DKEK != 0 && own.DKEK == sharing && !s.Proofs[sharing].Has(n)
		if same || own.DKEK == 0 && p.Retires && s.Noted.Has(n) || m.Fault&KeepNamedOnly != 0 && sharing != p.Former {
			return true
		}
	}
	return false
}

// Broken names [HonestDurable] if honest nodes have no DKEK left under which the keys are wrapped.
func (m *LyingRekey) Broken(_ LyingRekeyState, step Step[LyingRekeyState, LyingRekeyAction]) []Property {
	s := &step.After
	wraps := [len(s.Plans)]bool{true}
	for _, p := range s.Plans[:s.Known] {
		wraps[p.DKEK] = wraps[p.DKEK] || p.Signed
	}
	for i, p := range s.Plans[:s.Known] {
		if wraps[p.DKEK] && s.Shares[i].Len() >= shareThreshold {
			return nil
		}
	}
	return []Property{HonestDurable}
}
