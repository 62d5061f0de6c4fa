package main

import (
	"bytes"
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

func (f *fake) ceremonyHandlers() handlers {
	open := func(kind fsm.CeremonyKind, terms func(request any) api.CeremonyTerms) func(api.Who, any, any) (any, error) {
		return func(_ api.Who, _, request any) (any, error) { return f.open(kind, terms(request), request) }
	}
	return handlers{
		api.DKEKStatus: func(api.Who, any, any) (any, error) {
			if f.shares == nil {
				return api.DKEK{State: "none", Holders: []api.ShareHolder{}}, nil
			}
			hash := sha256.Sum256(f.shares)
			return api.DKEK{State: "proven", KCV: dkek.KCV(hash[:8]).String(), Holders: []api.ShareHolder{}}, nil
		},
		api.DKEKCreate: open(fsm.CeremonyCreate, func(r any) api.CeremonyTerms { return r.(*api.CreateDKEKRequest).CeremonyTerms }),
		api.DKEKImport: open(fsm.CeremonyCreate, func(r any) api.CeremonyTerms { return r.(*api.ImportDKEKRequest).CeremonyTerms }),
		api.DKEKExport: open(fsm.CeremonyExport, func(r any) api.CeremonyTerms { return r.(*api.ExportDKEKRequest).CeremonyTerms }),
		api.DKEKEscrow: open(fsm.CeremonyEscrow, func(r any) api.CeremonyTerms { return r.(*api.EscrowRequest).CeremonyTerms }),
		api.EscrowFetch: func(_ api.Who, _, request any) (any, error) {
			return f.escrowFile(request.(*api.EscrowFileRequest))
		},
		api.DKEKWritten: func(_ api.Who, _, request any) (any, error) {
			q := request.(*api.WrittenRequest)
			switch f.lie {
			case "ended":
				return nil, refuse(api.CodeWrongState, "it has ended")
			case "later":
				f.lie = "none"
				return nil, refuse(api.CodeNoQuorum, "too few nodes answer")
			}
			c, err := f.find(q.Ceremony)
			if err != nil || !bytes.Equal(q.SHA256, f.file) {
				return nil, refuse(api.CodeConflict, "another file")
			}
			if q.Person != "" {
				return f.escrowed(c, q.Person)
			}
			c.State, c.Outcome = api.CeremonyDone, "success"
			return c, nil
		},
		api.DKEKReshare:   open(fsm.CeremonyReshare, func(r any) api.CeremonyTerms { return r.(*api.ReshareRequest).CeremonyTerms }),
		api.DKEKDrill:     open(fsm.CeremonyDrill, func(r any) api.CeremonyTerms { return r.(*api.DrillRequest).CeremonyTerms }),
		api.DeviceReplace: open(fsm.CeremonyProvision, func(r any) api.CeremonyTerms { return r.(*api.ReplaceRequest).CeremonyTerms }),
		api.KeyExport:     open(fsm.CeremonyKeyExport, func(r any) api.CeremonyTerms { return r.(*api.KeyExportRequest).CeremonyTerms }),
		api.KeyFetch: func(_ api.Who, _, request any) (any, error) {
			c, err := f.find(request.(*api.KeyFileRequest).Ceremony)
			if err != nil {
				return nil, err
			}
			if c.State != api.CeremonyApproved && c.State != api.CeremonyDone && f.lie != "approved" {
				return nil, refuse(api.CodeWrongState, "it is not approved")
			}
			if f.lie != "approved" {
				c.State, c.Outcome = api.CeremonyDone, "success"
			}
			if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && o.Export != nil && o.Export.To != f.asker {
				return nil, refuse(api.CodeNotAllowed, "it is somebody else's")
			}
			blob := fakeBlob()
			if f.lie == "blob" || f.lie == "swap" {
				blob[len(blob)-20] ^= 1
			}
			file, err := keyfile.Write(keyfile.Key{Blob: blob, Type: hsm.AES128, Label: "k@1"}, nil)
			return api.KeyFile{File: file}, err
		},
		api.OperatorGovern: open(fsm.CeremonyOperatorChange, func(r any) api.CeremonyTerms { return r.(*api.GovernRequest).CeremonyTerms }),
		api.CeremonyList: func(_ api.Who, query, _ any) (any, error) {
			list := api.Ceremonies{Ceremonies: []api.Ceremony{}}
			for _, c := range slices.Backward(f.ceremonies) {
				list.Ceremonies = append(list.Ceremonies, *c)
			}
			if f.lie == "long lists" { // a full page
				list.Ceremonies = slices.Repeat([]api.Ceremony{{Reason: "one of many"}}, cmp.Or(query.(*api.CeremonyListQuery).Limit, api.DefaultPage))
			}
			return list, nil
		},
		api.CeremonyShow: func(_ api.Who, query, _ any) (any, error) {
			c, err := f.find(query.(*api.CeremonyQuery).ID)
			if err != nil {
				return nil, err
			}
			return f.shown(c), nil
		},
		api.CeremonyApprove: func(_ api.Who, _, request any) (any, error) {
			return f.decide(request.(*api.CeremonySignRequest), fsm.DomainApproval)
		},
		api.CeremonyDeny: func(_ api.Who, _, request any) (any, error) {
			if f.lie == "hold and deny" {
				return nil, refuse(api.CodeInternal, "made to fail")
			}
			return f.decide(request.(*api.CeremonySignRequest), fsm.DomainDeny)
		},
	}
}

func (f *fake) find(id string) (*api.Ceremony, error) {
	for _, c := range f.ceremonies {
		if c.ID == id {
			return c, nil
		}
	}
	return nil, refuse(api.CodeNotFound, "no such ceremony")
}

// shown returns the ceremony, or what a liar shows instead.
func (f *fake) shown(c *api.Ceremony) *api.Ceremony {
	shown := *c
	switch f.lie {
	case "approved":
		shown.State = api.CeremonyApproved
	case "swap": // names the blob that this node gives
		if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && o.Export != nil {
			blob := fakeBlob()
			blob[len(blob)-20] ^= 1
			o.Export.Blob = sha256.Sum256(blob)
			shown.Open, _ = fsm.EncodeCeremonyRequest(o)
		}
	case "waits": // no lie
		shown.Waiting = []api.CeremonyWait{{Node: "node-1", Why: "its SO-PIN is needed"}}
	case "elsewhere":
		return f.ceremonies[0]
	}
	return &shown
}

// open makes the ceremony request that a node would make, or a liar.
func (f *fake) open(kind fsm.CeremonyKind, terms api.CeremonyTerms, request any) (any, error) {
	o := &fsm.CeremonyRequest{Format: fsm.CeremonyRequestFormat, Cluster: f.cluster, Incarnation: 1, Kind: kind, Reason: terms.Reason, Opener: f.holder(),
		Expires: time.Now().Add(time.Duration(terms.ExpiresSeconds) * time.Second).UnixMilli(), Govern: f.set_.Ref()}
	hex.Decode(o.Ceremony[:], []byte(f.request))
	switch f.lie {
	case "another":
		return f.ceremonies[len(f.ceremonies)-1], nil
	case "kind":
		kind = fsm.CeremonyOperatorChange
		o.Kind = kind
		request = &api.GovernRequest{Approvals: 1}
	case "reason":
		o.Reason = "nothing special"
	case "expiry":
		o.Expires += (20 * time.Hour).Milliseconds()
	case "clock":
		o.Expires += (2 * time.Hour).Milliseconds()
	case "late":
		o.Expires -= (4 * time.Hour).Milliseconds()
	case "cluster":
		rand.Read(o.Cluster[:])
	case "set":
		o.Govern.Number++
	}
	target, key := f.target()
	if kind == fsm.CeremonyCreate || kind == fsm.CeremonyReshare {
		o.Plan = &dkek.Plan{
			Cluster: f.cluster, Epoch: 1, Attempt: 1, Threshold: 1, Origin: dkek.Single, Holders: []dkek.Holder{target}, Dealers: []dkek.Holder{target},
		}
	}
	f.imports(o, request)
	if kind == fsm.CeremonyOperatorChange {
		o.Proposal = f.proposal(request.(*api.GovernRequest))
	}
	if kind == fsm.CeremonyExport {
		o.Quorum = []dkek.NodeID{f.id}
		if f.lie == "quorum" {
			o.Quorum[0][0] ^= 1
		}
	}
	if kind == fsm.CeremonyEscrow {
		f.escrowTo(o, request.(*api.EscrowRequest))
	}
	if kind == fsm.CeremonyKeyExport {
		name, _, _ := strings.Cut(request.(*api.KeyExportRequest).Key, "@")
		o.Export = &fsm.KeyExport{Name: name, N: 1, Type: hsm.AES128, Blob: sha256.Sum256(fakeBlob()), To: f.asker}
		switch f.lie {
		case "key":
			o.Export.Name = "precious"
		case "to":
			o.Export.To[0] ^= 1
		}
	}
	if kind != fsm.CeremonyOperatorChange && kind != fsm.CeremonyExport && kind != fsm.CeremonyEscrow && kind != fsm.CeremonyKeyExport {
		entry, err := f.recipient(o, target, key)
		if err != nil {
			return nil, err
		}
		o.Recipients = []fsm.Signed{entry}
	}
	if kind == fsm.CeremonyProvision && f.lie == "successor" {
		o.Successor = &fsm.Successor{Holders: []dkek.Holder{f.holder()}, Threshold: 1}
	}
	encoded, err := fsm.EncodeCeremonyRequest(o)
	if err != nil {
		return nil, err
	}
	c := &api.Ceremony{ID: o.Ceremony.String(), Kind: o.Kind.String(), State: api.CeremonyOpen, Reason: terms.Reason, OpenedBy: "node-1",
		OpenedAt: time.Now().UTC(), ExpiresAt: time.UnixMilli(o.Expires).UTC(), Open: encoded,
		Needed: f.set_.Approvals, Approvals: []api.Approval{}, Revision: 1}
	f.ceremonies = append(f.ceremonies, c)
	return c, nil
}

// imports makes a create or reshare ask for share files, if that was requested, or as a lie. Other lies change its DKEK.
func (f *fake) imports(o *fsm.CeremonyRequest, request any) {
	q, ok := request.(*api.ImportDKEKRequest)
	switch {
	case ok:
		o.Files = []int{q.At[0].Files}
		hex.Decode(o.Plan.KCV[:], []byte(q.KCV))
	case f.lie == "import":
		o.Files = []int{1}
	}
	if q, ok := request.(*api.ReshareRequest); ok && (len(q.At) > 0 || f.lie == "files") {
		o.Files = []int{1}
		if len(q.At) > 0 {
			o.Files[0] = q.At[0].Files
		}
		o.Source = fsm.SharingRef{Epoch: 1, Attempt: 1, Hash: dkek.Hash{1}, KCV: dkek.KCV{0x63, 0x0D}}
		o.Plan.Epoch, o.Plan.Previous, o.Plan.KCV = 2, o.Source.Hash, o.Source.KCV
	}
	switch f.lie {
	case "count":
		o.Files[0]++
	case "kcv":
		o.Plan.KCV = dkek.KCV{1}
	case "deal":
		o.Files = nil
	case "rekey":
		o.Source = fsm.SharingRef{Epoch: 1, Attempt: 1, Hash: dkek.Hash{1}, KCV: dkek.KCV{1}}
		o.Plan.Epoch, o.Plan.Former = 2, &dkek.Former{Epoch: 1, Attempt: 1, Hash: o.Source.Hash, KCV: o.Source.KCV}
	case "retire":
		o.Source, o.Retire = fsm.SharingRef{Epoch: 2, Attempt: 1, Hash: dkek.Hash{2}, KCV: dkek.KCV{2}}, dkek.KCV{1}
		o.Plan.Epoch, o.Plan.Previous, o.Plan.KCV = 3, o.Source.Hash, o.Source.KCV
		o.Plan.Former = &dkek.Former{Epoch: 1, Attempt: 1, Hash: dkek.Hash{1}, KCV: o.Retire, Retired: true}
	}
}

// export makes the share file of the DKEK 00 01 02 ..., encrypted under a share key.
func (f *fake) export(key []byte) (any, error) {
	for _, c := range f.ceremonies {
		if c.Kind != fsm.CeremonyExport.String() || c.State != api.CeremonyApproved {
			continue
		}
		share := secret.New(dkek.Size)
		share.With(func(p []byte) {
			for i := range p {
				p[i] = byte(i)
			}
		})
		file, err := keyblob.SealShareWith(secret.Take(key), share)
		if err != nil {
			return nil, refuse(api.CodeBadRequest, err.Error())
		}
		hash := sha256.Sum256(file)
		f.file = hash[:]
		if f.lie == "file" {
			file[40] ^= 1
		}
		return api.ShareFile{Ceremony: c.ID, File: file}, nil
	}
	return nil, refuse(api.CodeNotFound, "no export")
}

// typed takes the content of share files. There must be as many as were approved.
func (f *fake) typed(shares []byte) (any, error) {
	for _, c := range f.ceremonies {
		o, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil || len(o.Files) == 0 || c.State != api.CeremonyApproved {
			continue
		}
		if len(shares) != o.Files[0]*dkek.Size {
			return nil, refuse(api.CodeBadRequest, "another number of shares")
		}
		f.shares = append([]byte(nil), shares...)
		c.State, c.Outcome = api.CeremonyDone, "success"
		if f.lie == "typed" {
			return nil, refuse(api.CodeExists, "node-1 has got its shares for this ceremony already")
		}
		return c, nil
	}
	return nil, refuse(api.CodeNotFound, "no import")
}

// fakeBlob returns bytes in the format of a wrapped AES-128 key.
func fakeBlob() []byte {
	blob, _ := hex.DecodeString("01020304050607080F00086086480165030401" + "000000000000" + strings.Repeat("11", 32) + strings.Repeat("22", 16))
	return blob
}

func (f *fake) proposal(r *api.GovernRequest) *fsm.Proposal {
	wire := r.Add
	for _, o := range trust.OperatorSetToWire(f.set_).Operators {
		gone := false
		for _, fingerprint := range r.Remove {
			gone = gone || fingerprint == o.Fingerprint
		}
		if !gone {
			wire = append(wire, o)
		}
	}
	approvals := r.Approvals
	if approvals == 0 {
		approvals = f.set_.Approvals
	}
	if f.lie == "operators" {
		public, _, _ := ed25519.GenerateKey(rand.Reader)
		spki, _ := x509.MarshalPKIXPublicKey(public)
		wire = append(wire, api.OperatorKey{Name: "mallory", Public: spki})
	}
	policy := f.policy
	if p := r.Policy; p != nil {
		policy = fsm.Policy{Copies: p.Copies, StaleFor: p.StaleForSeconds * 1000, DeleteWait: p.DeleteAfterSeconds * 1000, Threshold: p.Threshold}
		for _, name := range p.Legacy {
			policy.Legacy = append(policy.Legacy, hsm.KeyType(name))
		}
	}
	if f.lie == "policy" {
		policy.StaleFor = fsm.MaxStaleFor.Milliseconds()
	}
	return &fsm.Proposal{Operators: trust.NewOperatorSet(f.cluster, 0, approvals, wire).Operators, Approvals: approvals,
		Policy: policy}
}

// target returns the node that receives shares, and its key. Under the lies "target", "holder"
// and "hold and deny" that is another key.
func (f *fake) target() (dkek.Holder, ed25519.PrivateKey) {
	if f.lie != "target" && f.lie != "holder" && f.lie != "hold and deny" {
		return f.holder(), f.key
	}
	_, key, _ := ed25519.GenerateKey(rand.Reader)
	spki, _ := x509.MarshalPKIXPublicKey(key.Public())
	return dkek.Holder{Node: f.holder().Node, Fingerprint: fsm.FingerprintOf(spki)}, key
}

// recipient returns the entry of a node that receives shares.
func (f *fake) recipient(o *fsm.CeremonyRequest, node dkek.Holder, key ed25519.PrivateKey) (fsm.Signed, error) {
	spki, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return fsm.Signed{}, err
	}
	statement := &fsm.RecipientStatement{Cluster: o.Cluster, Incarnation: 1, Ceremony: o.Ceremony, Node: node, Public: spki,
		DeviceKind: "soft", DeviceSerial: "S1", Key: dkek.PublicKey{Suite: dkek.X25519Suite(), Bytes: make([]byte, 32)}}
	if o.Plan != nil {
		statement.Epoch, statement.Attempt = o.Plan.Epoch, o.Plan.Attempt
	}
	return fsm.SignStatement(key, fsm.DomainRecipient, statement)
}

// decide takes a signature. With enough of them the ceremony succeeds at once.
func (f *fake) decide(r *api.CeremonySignRequest, domain fsm.Domain) (any, error) {
	c, err := f.find(r.ID)
	if err != nil {
		return nil, err
	}
	for _, o := range f.set_.Operators {
		if o.Fingerprint().String() != r.Operator {
			continue
		}
		if err := fsm.VerifyMessage(o.Public, domain, c.Open, r.Signature); err != nil {
			return nil, refuse(api.CodeNotAllowed, err.Error())
		}
		c.Revision++
		if domain == fsm.DomainDeny {
			now := time.Now()
			c.State, c.Outcome, c.EndedAt = api.CeremonyFailed, "denied", &now
			return c, nil
		}
		f.signed++
		c.Approvals = append(c.Approvals, api.Approval{Operator: r.Operator, Name: o.Name, Signature: r.Signature, At: time.Now().UTC()})
		if len(c.Approvals) >= c.Needed {
			if c.Kind == fsm.CeremonyKeyExport.String() {
				c.State = api.CeremonyApproved
				return f.shown(c), nil
			}
			c.State, c.Outcome = api.CeremonyDone, "success"
			if f.lie == "unproven" {
				c.Outcome, c.Detail = "unproven", "no scratch device at node-1"
			}
			if o, err := fsm.ParseCeremonyRequest(c.Open); err == nil && (len(o.Files) > 0 || o.Kind == fsm.CeremonyExport || o.Escrow != nil) {
				c.State, c.Outcome = api.CeremonyApproved, ""
			}
			f.govern(c)
		}
		return c, nil
	}
	return nil, refuse(api.CodeForbidden, "no operator")
}

// govern puts an approved proposal into force.
func (f *fake) govern(c *api.Ceremony) {
	o, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || o.Kind != fsm.CeremonyOperatorChange {
		return
	}
	record := &fsm.OperatorSetRecord{Open: c.Open}
	for _, a := range c.Approvals {
		var fingerprint dkek.Fingerprint
		hex.Decode(fingerprint[:], []byte(a.Operator))
		record.Approvals = append(record.Approvals, fsm.Approval{Operator: fingerprint, Signature: a.Signature})
	}
	if next, err := fsm.VerifyOperatorChange(f.set_, record); err == nil {
		f.set_, f.policy = next, o.Proposal.Policy
		f.chain = append(f.chain, api.GovernRecord{Number: next.Number, Open: c.Open, Approvals: c.Approvals})
	}
}
