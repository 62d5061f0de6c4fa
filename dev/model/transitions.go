package model

// successors collects what can follow a state.
type successors struct {
	*Ceremonies
	from  State
	steps []Step[State, Action]
}

func (x *successors) add(a Action, change func(*State)) {
	after := x.from
	change(&after)
	x.normalise(&after)
	x.steps = append(x.steps, Step[State, Action]{a, after})
}

// Next returns all that can happen in a state.
func (m *Ceremonies) Next(s State) []Step[State, Action] {
	x := &successors{m, s, make([]Step[State, Action], 0, 24)}
	live := s.live()
	for n := range live.All() {
		x.addErasures(n)
		x.addFailures(n)
	}
	for n := range s.Away.All() {
		x.add(Action{Kind: ComesBack, Node: n}, func(s *State) { s.Away &^= NodesOf(n) })
	}
	x.backUp()
	x.restore()
	if !s.hasMajority() { // nothing is committed
		x.recover()
		return x.steps
	}
	x.open()
	for i := range s.Open {
		if s.Open[i].Kind != None {
			x.addCeremonySteps(i)
			x.addOutcomes(i)
		}
	}
	x.remove()
	for n := range live.All() {
		if x.Rotations && s.MayRotate(n) {
			x.add(Action{Kind: RotatesKey, Node: n}, func(*State) {}) // the model knows nodes, but not their keys
		}
	}
	return x.steps
}

// open adds the opening of ceremonies, and their approval.
func (x *successors) open() {
	s, live := &x.from, x.from.live()
	openers := live
	if x.Openers != 0 {
		openers &= x.Openers
	}
	for opener := range openers.All() {
		if s.Open[dealing].Kind == None && int(s.Known) < x.sharingLimit() {
			x.openDealing(opener)
		}
		if s.Open[filling].Kind == None && s.HasDKEK() {
			x.openDrillOrProvision(opener)
		}
	}
	x.openSuccessor(openers)
	for i, c := range s.Open {
		if c.Kind != None && !c.Approved {
			x.add(Action{Kind: Approves, Ceremony: c.Kind, Sharing: c.Sharing},
				func(s *State) { s.Open[i].Approved = true })
		}
	}
}

func (m *Ceremonies) sharingLimit() int { return min(m.Holders, 1) + m.Sharings }

// openDealing opens a create, which all holders deal, or a reshare, which holders of
// the sharing in force deal. Either one can also be dealt from files.
func (x *successors) openDealing(opener Node) {
	s := &x.from
	open := func(a Action, dealers Nodes) {
		a.Kind, a.Node, a.Sharing = Opens, opener, s.Known
		x.add(a, func(s *State) { s.open(a, dealers) })
	}
	for _, holders := range x.holderSets(s.live()) {
		a := Action{Ceremony: Create, Holders: holders}
		if s.HasDKEK() {
			a.Ceremony = Reshare
		}
		if a.Ceremony == Create {
			open(a, holders)
		} else if s.liveMargin() >= 0 {
			open(a, s.dealers())
		}
		if x.FromFiles {
			a.FromFiles = true
			open(a, s.live().lowest(2))
		}
	}
}

// openSuccessor opens the reshare that follows a provision. The leader does so: if
// none of the openers is available, another node opens it.
func (x *successors) openSuccessor(openers Nodes) {
	next := x.readySuccessor(&x.from)
	if next == 0 {
		return
	}
	if openers == 0 {
		openers = x.from.live().lowest(1)
	}
	for opener := range openers.All() {
		a := Action{Kind: Opens, Ceremony: Reshare, Node: opener, Sharing: x.from.Known, Holders: next, Cites: true}
		x.add(a, func(s *State) { s.open(a, s.dealers()) })
	}
}

// readySuccessor returns the holders of the reshare that can follow a provision now.
func (m *Ceremonies) readySuccessor(s *State) Nodes {
	next := m.SuccessorHolders(s)
	if s.Open[dealing].Kind != None || int(s.Known) >= m.sharingLimit() ||
		!s.live().Contains(next) || s.liveMargin() < 0 {
		return 0
	}
	return next
}

// dealers returns the nodes that deal in a reshare that is opened now.
func (s *State) dealers() Nodes {
	return s.readyHolders(s.InForce).lowest(s.Sharings[s.InForce].threshold())
}

// holderSets returns the sets of holders that can be named now: each holder has to answer.
func (m *Ceremonies) holderSets(live Nodes) (sets []Nodes) {
	if m.HolderSets == nil {
		for set := Nodes(1); set <= live; set++ {
			if set.Len() > 1 && live.Contains(set) {
				sets = append(sets, set)
			}
		}
		return sets
	}
	for _, set := range m.HolderSets {
		if live.Contains(set) {
			sets = append(sets, set)
		}
	}
	return sets
}

// openDrillOrProvision opens a drill of the sharing in force, or of a staged one that is left over, or a
// provision.
func (x *successors) openDrillOrProvision(opener Node) {
	s := &x.from
	open := func(a Action) {
		a.Kind, a.Node = Opens, opener
		x.add(a, func(s *State) {
			s.Open[filling] = Ceremony{
				Kind: a.Ceremony, Sharing: a.Sharing, Opener: opener,
				Recipients: a.Holders, Successor: a.Successor, Keys: a.Holders,
			}
		})
	}
	if x.Drills {
		for _, source := range x.drillable(s) {
			for n := range (s.live() & s.Sharings[source].Holders).All() {
				open(Action{Ceremony: Drill, Sharing: source, Holders: NodesOf(n)})
			}
		}
	}
	if x.Provisions && s.liveMargin() >= 0 {
		for n := range s.live().All() {
			for _, next := range append(x.holderSets(s.live()), 0) {
				if next != 0 && s.Successor != 0 {
					continue // the model has room for one reshare that is to follow
				}
				open(Action{Ceremony: Provision, Sharing: s.InForce, Holders: NodesOf(n), Successor: next})
			}
		}
	}
}

// drillable returns the sharings that can be chosen for a drill.
func (m *Ceremonies) drillable(s *State) []uint8 {
	left, staged := s.leftoverStaged()
	switch {
	case staged && m.has(DrillStagedOnly):
		return []uint8{left}
	case staged && s.readyHolders(left) == s.Sharings[left].Holders:
		return []uint8{left, s.InForce}
	}
	return []uint8{s.InForce}
}

// leftoverStaged returns a sharing that all holders have but not all have proven, if no
// open ceremony may still do so.
func (s *State) leftoverStaged() (uint8, bool) {
	for i := range s.Known {
		c := &s.Open[dealing]
		if s.Sharings[i].Status == Staged && s.Sharings[i].Epoch > s.Sharings[s.InForce].Epoch &&
			(c.Kind == None || c.Sharing != i) {
			return i, true
		}
	}
	return 0, false
}

// addCeremonySteps adds what the nodes can do in an open ceremony.
func (x *successors) addCeremonySteps(i int) {
	s, c := &x.from, &x.from.Open[i]
	live, sharing := s.live(), &s.Sharings[c.Sharing]
	if !c.Approved || !s.Members.Has(c.Opener) { // holders check the opener's signature by its key as a member
		return
	}
	if sharing.Status == Dealing {
		x.deal(i)
		return
	}
	for n := range (live & c.Recipients &^ c.Reported).All() {
		x.prove(i, n)
	}
}

// deal adds the steps in which dealers deal, and holders take what was dealt.
func (x *successors) deal(i int) {
	s, c := &x.from, &x.from.Open[i]
	live, sharing := s.live(), &s.Sharings[c.Sharing]
	step := Action{Ceremony: c.Kind, Sharing: c.Sharing}
	for n := range (live & c.Dealers &^ c.Dealt).All() {
		if c.Kind == Create || c.FromFiles || s.readyHolders(s.InForce).Has(n) {
			x.add(step.with(RecordsDealing, n), func(s *State) {
				s.Open[i].Dealt |= NodesOf(n)
				s.Open[i].Secrets |= NodesOf(n)
			})
		}
	}
	if c.Dealt != c.Dealers {
		return
	}
	for n := range (live & c.Recipients &^ sharing.Acked).All() {
		if s.Shares[c.Sharing].Has(n) {
			x.add(step.with(Acknowledges, n), func(s *State) { s.acknowledge(&s.Open[i], n) })
			continue
		}
		if !c.Keys.Has(n) || live&c.Secrets&^NodesOf(n) == 0 {
			continue
		}
		x.add(step.with(ReleasesDealing, n), func(s *State) { s.Open[i].Released = true })
		if c.Released && (live & c.Secrets).Contains(c.Dealers) && !s.hasEpochConflict(n, c.Sharing) {
			x.add(step.with(WritesShare, n), func(s *State) { s.Shares[c.Sharing] |= NodesOf(n) })
		}
	}
}

// hasEpochConflict reports whether a node has a share of another sharing with the same epoch:
// it does not write a second one.
func (s *State) hasEpochConflict(n Node, sharing uint8) bool {
	for i := range s.Known {
		if i != sharing && s.Sharings[i].Epoch == s.Sharings[sharing].Epoch && s.Shares[i].Has(n) {
			return true
		}
	}
	return false
}

// prove adds the steps in which a recipient gathers shares, tries them in a device,
// and reports.
func (x *successors) prove(i int, n Node) {
	s, c := &x.from, &x.from.Open[i]
	sharing, step, self := &s.Sharings[c.Sharing], Action{Ceremony: c.Kind, Sharing: c.Sharing}, NodesOf(n)
	switch {
	case !c.Keys.Has(n) && !c.isProvisioned(n) || c.deals() && x.WithoutDevice.Has(n):
	case !c.Gathered.Has(n):
		if x.canGather(s, c, n) {
			x.add(step.with(ReleasesShares, n),
				func(s *State) { s.Open[i].Released, s.Open[i].GivenTo = true, c.GivenTo|self })
		}
		if c.GivenTo.Has(n) && x.canGather(s, c, n) {
			x.add(step.with(Gathers, n), func(s *State) { s.Open[i].Gathered |= self })
		}
	case sharing.Holders.Has(n) && !s.Shares[c.Sharing].Has(n):
		// A holder does not report on a sharing if its own share is missing.
	case sharing.Status == Staged && !s.Reporter[c.Sharing].Has(n):
		x.add(step.with(SavesReport, n), func(s *State) { s.Reporter[c.Sharing] |= self })
	default:
		x.add(step.with(Reports, n), func(s *State) {
			if sharing.Status == Staged {
				s.Sharings[c.Sharing].Reported |= self
			}
			c := &s.Open[i]
			c.Reported |= self
			if c.Kind != Drill {
				c.Keys &^= self
			}
			if !x.has(KeepMemory) {
				c.Gathered &^= self
			}
		})
	}
}

// canGather reports whether the nodes whose shares a node needs can give them. A drill
// proves a staged sharing by quorums with every holder.
func (m *Ceremonies) canGather(s *State, c *Ceremony, n Node) bool {
	sharing, able := &s.Sharings[c.Sharing], s.readyHolders(c.Sharing)
	switch {
	case c.deals():
		return able.Contains(Quorum(sharing.Holders, n))
	case sharing.Status == Staged:
		return able == sharing.Holders
	}
	return able.Len() >= sharing.threshold()
}

// addOutcomes adds the ways in which an open ceremony can end.
func (x *successors) addOutcomes(i int) {
	s, c := &x.from, &x.from.Open[i]
	closes := func(outcome Outcome, by Node) {
		x.add(Action{Kind: Closes, Ceremony: c.Kind, Sharing: c.Sharing, Outcome: outcome, Node: by},
			func(s *State) { x.close(s, &s.Open[i], outcome) })
	}
	closes(Denied, 0)
	closes(Expired, 0)
	for n := range s.live().All() {
		if s.lostMemory(c, n) {
			closes(LostKey, n)
		}
	}
	sharing := &s.Sharings[c.Sharing]
	there := c.deals() || s.live().Contains(c.Recipients) // the node whose device was filled closes the ceremony
	knows := c.Kind != Drill || c.Keys == c.Recipients    // what a drill found is only in the recipient's memory
	if there && knows && x.MayClose(s, c) && (x.has(CloseUnchecked) || x.enoughHoldersRespond(s, c)) {
		closes(Success, 0)
	}
	without := c.Recipients & x.WithoutDevice
	if c.Kind == Reshare && sharing.Status == Staged && without != 0 && c.Reported == c.Recipients&^without {
		closes(Unproven, 0)
	}
}

// lostMemory reports whether a node has lost what it had only in memory, and still needs it.
func (s *State) lostMemory(c *Ceremony, n Node) bool {
	receives := c.Recipients.Has(n) && !c.Keys.Has(n) && !c.isProvisioned(n) && (c.Kind == Drill || !c.Reported.Has(n))
	deals := s.Sharings[c.Sharing].Status == Dealing && c.Dealt.Has(n) && !c.Secrets.Has(n)
	return receives || deals
}

// enoughHoldersRespond reports whether a ceremony may bring its sharing into force. The node
// that closes the ceremony first asks whether the holders can give their shares now.
func (x *successors) enoughHoldersRespond(s *State, c *Ceremony) bool {
	next := &s.Sharings[c.Sharing]
	if next.Status != Staged || !c.deals() && next.Reported != next.Holders {
		return true // nothing comes into force
	}
	answering := s.readyHolders(c.Sharing)
	spare, before := answering.Len()-next.threshold(), s.liveMargin()
	if !x.has(ForgetAway) { // these holders may come back, and they have no new share
		before += (s.Members & s.Sharings[s.InForce].Holders &^ next.Holders &^ s.live()).Len()
	}
	return answering == next.Holders || s.HasDKEK() && spare >= 0 && spare >= before
}
