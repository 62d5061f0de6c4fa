package main

import (
	"crypto/sha256"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// escrowTo adds the people of an escrow to a ceremony request, or what a liar would add. This member is
// the only dealer, and has drawn the DKEK itself.
func (f *fake) escrowTo(o *fsm.CeremonyRequest, q *api.EscrowRequest) {
	o.Source = fsm.SharingRef{Epoch: 1, Attempt: 1, Hash: dkek.Hash{1}, KCV: dkek.KCV{1}}
	var people []fsm.EscrowPerson
	for _, p := range q.People {
		people = append(people, fsm.EscrowPerson{Name: p.Name, Recipient: p.Recipient, Writer: f.id})
	}
	t := q.Threshold
	switch f.lie {
	case "recipient":
		people[0].Recipient = people[1].Recipient
		people[1].Recipient = q.People[0].Recipient
	case "person":
		people[0].Name = "mallory"
	case "fewer":
		people = people[1:]
	case "threshold":
		t++
	case "writer":
		people[0].Writer[0] ^= 1
	case "mistyped":
		last := byte('q')
		if people[0].Recipient[61] == last {
			last = 'p'
		}
		people[0].Recipient = people[0].Recipient[:61] + string(last)
	}
	slices.SortFunc(people, func(a, b fsm.EscrowPerson) int {
		x, y := a.Who().Holder(o.Ceremony).Node, b.Who().Holder(o.Ceremony).Node
		return slices.Compare(x[:], y[:])
	})
	o.Escrow = &fsm.Escrow{People: people, Plan: dkek.Plan{Cluster: o.Cluster, Epoch: 1, Attempt: 1, Threshold: t, Origin: dkek.Dealt,
		Dealers: []dkek.Holder{f.holder()}, Previous: dkek.Hash{1}, KCV: dkek.KCV{1}}}
	for _, p := range people {
		o.Escrow.Plan.Holders = append(o.Escrow.Plan.Holders, p.Who().Holder(o.Ceremony))
	}
}

// escrowFile makes a person's escrow file, or a liar's.
func (f *fake) escrowFile(q *api.EscrowFileRequest) (any, error) {
	c, err := f.find(q.Ceremony)
	if err != nil {
		return nil, err
	}
	o, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return nil, err
	}
	switch {
	case f.lie == "slow": // as if the dealers had not dealt yet, once
		f.lie = "none"
		return nil, refuse(api.CodeWrongState, "the dealers have not all dealt yet")
	case f.recorded[q.Person]:
		return nil, refuse(api.CodeExists, "the file of "+q.Person+" is recorded already")
	}
	name := q.Person
	if f.lie == "file" {
		name = o.Escrow.People[0].Name
		if name == q.Person {
			name = o.Escrow.People[1].Name
		}
	}
	if f.dealt == nil {
		if f.dealt, err = dkek.Deal(&o.Escrow.Plan, f.id, secret.Random(dkek.Size)); err != nil {
			return nil, err
		}
	}
	sharing, err := dkek.NewSharing(&o.Escrow.Plan, []dkek.Dealing{f.dealt.Dealing()})
	if err != nil {
		return nil, err
	}
	person, _ := o.Escrow.Person(name)
	sealed, err := escrow.Seal(person.Who(), o.Ceremony, f.dealt)
	if err != nil {
		return nil, err
	}
	file := escrow.File{ClusterName: "vault", Ceremony: o.Ceremony, People: o.Escrow.Whose(), PersonName: name, Sharing: sharing, Ciphertexts: [][]byte{sealed}}
	content, err := file.Encode()
	hash := sha256.Sum256(content)
	f.file = hash[:]
	return api.EscrowFile{File: content}, err
}

// escrowed records a person's file. The last one ends the escrow.
func (f *fake) escrowed(c *api.Ceremony, person string) (any, error) {
	if f.recorded == nil {
		f.recorded = map[string]bool{}
	}
	f.recorded[person] = true
	if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && len(f.recorded) == len(o.Escrow.People) {
		now := time.Now()
		c.State, c.Outcome, c.EndedAt = api.CeremonyDone, "success", &now
	}
	return c, nil
}
