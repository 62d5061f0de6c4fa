package api_test

import (
	"bytes"
	"crypto/ecdh"
	"crypto/rand"
	"crypto/x509"
	"net/http"
	"time"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// scenes try the routes for TestWhatOneOperatorCanDo, each in a cluster of its own.
var scenes = []func(*loner){
	func(o *loner) {
		o.start(nodetest.Options{}, func() { o.Add() })
		o.tryPlainRoutes()
		o.tryBackupConfirmation()
		o.tryPlans()
		o.tryClients()
		o.tryKeys()
		o.tryUses()
		o.tryCeremonies()
		o.tryDevicesAndMembers()
	},
	func(o *loner) {
		o.start(nodetest.Options{Blank: true, Dir: o.t.TempDir()}, func() {}) // with a directory, nodes write backups
		o.try(api.RestoreBackup, nil)

		now, by := time.Now().UnixMilli(), o.Operators[0]
		first := fsm.FirstPosition(now)
		statement, err := fsm.EncodeRestoreStatement(&fsm.RestoreStatement{
			Cluster: o.at.Cluster(), Incarnation: first.Incarnation, Index: first.Index, Term: first.Term,
			Time: now, Expires: now + time.Hour.Milliseconds(),
			Nodes: []fsm.RestoreNode{{ID: o.at.ID(), Public: clustertest.LocalOf(o.at.Node).CurrentKey().SPKI}},
		})
		clustertest.Must(o.t, err)
		signature, err := fsm.SignMessage(by.Key, fsm.DomainRestore, statement)
		clustertest.Must(o.t, err)
		approval := api.Approval{Operator: by.Public().Fingerprint().String(), Signature: signature}
		for _, route := range []string{api.RestoreStage, api.RestoreSwitch} {
			o.try(route, api.SignedRestore{Statement: statement, Approvals: []api.Approval{approval}})
		}
	},
	func(o *loner) {
		o.start(nodetest.Options{Blank: true, Hosted: true}, func() {})
		o.try(api.DKEKCreate, api.CreateDKEKRequest{})
		o.try(api.DKEKImport, api.ImportDKEKRequest{
			KCV: "0123456789ABCDEF", At: []api.ImportPart{{Node: o.Members[0].Name, Files: 1}, {Node: o.Members[1].Name, Files: 1}},
		})
	},
}

// tryPlainRoutes tries the routes that are not for operators, and those that read, without a query.
func (o *loner) tryPlainRoutes() {
	for _, route := range api.Routes() {
		if !route.May(api.Operator) || route.Method == http.MethodGet {
			o.try(route.Name, nil)
		}
	}
}

func (o *loner) tryBackupConfirmation() {
	remote := clustertest.Dial(o.Cluster, o.Operators[0], o.at)
	defer remote.Close()
	var file []byte
	_, err := remote.Do(client.WithBackupConfirmation(o.t.Context()), api.ClusterBackup, nil, &file)
	clustertest.Must(o.t, err)
	b, err := fsm.ReadBackup(bytes.NewReader(file))
	clustertest.Must(o.t, err)
	o.try(api.ClusterBackupConfirm, api.BackupConfirmRequest{Index: b.Index, At: time.UnixMilli(b.Time)})
	o.try(api.ClusterBackupCheck, api.BackupCheckRequest{Digest: b.Machine.State().BackupDigest().String()})
}

func (o *loner) tryPlans() {
	post := planPost([]byte("a plan"))
	o.try(api.PlanPost, post)
	o.try(api.PlanShow, api.PlanQuery{ID: post.ID})
}

func (o *loner) tryClients() {
	o.together(api.ClientAdd, newUser("app"))
	o.try(api.ClientAdd, newUser("new"))
	o.try(api.ClientSet+" more", api.ClientSetRequest{Client: "app", AddPrefixes: []string{""}})
	o.try(api.ClientSet, api.ClientSetRequest{Client: "app", RemoveVerbs: []api.Verb{api.VerbList}})
	o.try(api.ClientLimit, api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "*", Count: 1, PerSeconds: 60}})
	o.try(api.ClientLimit+" looser", api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "*", Count: 2, PerSeconds: 60}})
	o.try(api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "*"})
	o.try(api.ClientRemove, api.ClientRemoveRequest{Client: "app"})
	o.try(api.ClusterUpgrade, api.UpgradeRequest{})
	o.try(api.ClusterResetTime, api.ResetTimeRequest{Now: time.Now()})
	o.try(api.OperatorAccept, api.AcceptRequest{Client: "left"})

	token := nodetest.NewOperator("token").Public().Fingerprint().String()
	o.together(api.TokenCreate, api.TokenCreateRequest{Fingerprint: token})
	o.try(api.TokenRemove, api.TokenRemoveRequest{Fingerprint: token})
	o.try(api.TokenCreate, api.TokenCreateRequest{Fingerprint: token})
}

func (o *loner) tryKeys() {
	o.try(api.KeyCreate, api.KeyCreateRequest{Name: "ec", Type: string(hsm.ECDSAP256), Usage: []api.Verb{api.VerbSign, api.VerbVerify, api.VerbDerive}})
	file, _ := o.KeyOfExistingCard(hsm.ECDSAP256)
	o.try(api.KeyImport, api.KeyImportRequest{Name: "old", File: file})
	o.try(api.KeyShow, api.KeyQuery{Key: "old"})
	o.try(api.KeyLastUses, api.KeyQuery{Key: "old"})
	o.try(api.KeyPublic, api.KeyQuery{Key: "old"})
	o.try(api.KeySchedule, api.KeyScheduleRequest{Key: "old", RotateEverySeconds: 86400})
	key, err := o.Leader().Key(o.t.Context(), "ec")
	clustertest.Must(o.t, err)
	o.try(api.KeyCertificateSet, api.KeyCertificateRequest{Key: "ec", Chain: clustertest.ChainFor(o.t, key.Public(), time.Hour)})
	o.try(api.KeyCertificateShow, api.KeyQuery{Key: "ec"})
	o.try(api.KeyIssued, api.CAQuery{Key: "ec"})
	o.try(api.KeyRevocations, api.CAQuery{Key: "ec"})
	template := &x509.Certificate{NotBefore: time.Now(), NotAfter: time.Now()}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	clustertest.Must(o.t, err)
	o.try(api.KeySigned, api.KeySignedRequest{Key: "ec", Certificate: certificate})
	statement := api.AttestationStatement{Format: hsm.AttestationCVC, Statement: []byte{1}, Chain: []byte{2}}
	o.try(api.KeyAttestationAdd, api.KeyAttestationRequest{Key: "old", Attestation: statement})
	o.try(api.KeyAttestationShow, api.KeyQuery{Key: "old"})
	o.tryPrivateImport()
	o.try(api.KeyLabels, api.KeyLabelsRequest{Key: "old", Labels: map[string]string{"a": "b"}})
	for _, route := range []string{api.KeyDisableMarked, api.KeyEnableMarked} {
		o.try(route, api.KeyMarkRequest{Key: "old", Mark: "x"})
	}
	for _, route := range []string{api.KeyRotate, api.KeyDisable, api.KeyEnable} {
		o.try(route, api.KeyRequest{Key: "old"})
	}
	o.together(api.KeyDelete, api.KeyDeleteRequest{Key: "old"})
	o.try(api.KeyUndelete, api.KeyRequest{Key: "old"})
	o.try(api.KeyDelete, api.KeyDeleteRequest{Key: "old@1"})
	o.try(api.KeyDelete+" sooner", api.KeyDeleteRequest{Key: "old", AfterSeconds: new(int64(0))})
}

func (o *loner) tryPrivateImport() {
	key := clustertest.PlainKey(o.t, hsm.AES256)
	opened := clustertest.Decode[api.Ceremony](o.t, o.send(api.KeyImportOpen, clustertest.PrivateImport("plain", key)))
	o.note(api.KeyImportSend, o.send(api.KeyImportSend, clustertest.SealedFor(o.t, opened, key)))
	o.send(api.CeremonyApprove, o.signed(o.Operators[0], fsm.DomainApproval, opened.ID)) // it may have ended
	time.Sleep(2 * time.Second)
	o.found[api.KeyImportOpen] = map[string]string{api.CeremonyDone: "yes", api.CeremonyOpen: "asks"}[o.ceremony(opened.ID).State]
}

func (o *loner) tryUses() {
	sign := api.SignRequest{Key: "ec", Inputs: [][]byte{make([]byte, 32)}, Hash: api.SHA256}
	signed := clustertest.Decode[api.SignResponse](o.t, o.try(api.KeySign, sign))
	o.try(api.KeyVerify, api.VerifyRequest{Key: "ec", Input: sign.Inputs[0], Signature: signed.Signatures[0], Hash: api.SHA256})
	peer, err := ecdh.P256().GenerateKey(rand.Reader)
	clustertest.Must(o.t, err)
	public, err := x509.MarshalPKIXPublicKey(peer.PublicKey())
	clustertest.Must(o.t, err)
	o.try(api.KeyDerive, api.DeriveRequest{Key: "ec", Peer: public})
	o.together(api.KeyCreate, api.KeyCreateRequest{Name: "aes", Type: string(hsm.AES256), Usage: []api.Verb{api.VerbEncrypt, api.VerbDecrypt, api.VerbMAC}})
	sealed := clustertest.Decode[api.EncryptResponse](o.t, o.try(api.KeyEncrypt, api.EncryptRequest{Key: "aes", Plaintext: []byte("x")}))
	o.try(api.KeyDecrypt, api.DecryptRequest{Key: "aes", Ciphertext: sealed.Ciphertext})
	o.try(api.KeyMAC, api.MACRequest{Key: "aes", Message: []byte("x")})
	o.try(api.Random, api.RandomQuery{Bytes: 1})

	rule := api.KeyRuleRequest{Key: "ec", Approvals: 2}
	for _, operator := range o.Operators {
		rule.Approvers = append(rule.Approvers, operator.Name)
	}
	o.try(api.KeySet, api.KeySetRequest{Key: "ec", Copies: new(1)})
	o.try(api.KeyRuleSet, rule)
	o.together(api.KeyRuleSet, rule)
	time.Sleep(time.Second)
	o.try(api.KeyUses, api.KeyUsesRequest{Key: "ec", Verb: api.VerbSign, Count: 2})
	o.try(api.KeySign+" ruled", sign)
	o.try(api.KeyDelete+" ruled", api.KeyDeleteRequest{Key: "ec"})
	o.try(api.KeyRotate+" ruled", api.KeyRequest{Key: "ec"})
	o.try(api.KeySchedule+" ruled", api.KeyScheduleRequest{Key: "ec", RotateEverySeconds: 86400})
}

func (o *loner) tryCeremonies() {
	o.try(api.OperatorGovern, api.GovernRequest{Number: 2, Add: []api.OperatorKey{{Name: "dave", Public: newUser("dave").Public}}})
	o.try(api.DKEKReshare, api.ReshareRequest{})
	o.try(api.DKEKDrill, api.DrillRequest{Node: o.at.Name})
	o.try(api.DKEKExport, api.ExportDKEKRequest{})
	escrow := api.EscrowRequest{Threshold: 2}
	for _, name := range []string{"alice", "bob"} {
		identity, err := testage.GenerateIdentity()
		clustertest.Must(o.t, err)
		escrow.People = append(escrow.People, api.EscrowPerson{Name: name, Recipient: identity.Recipient().String()})
	}
	dealing, _ := opened(o.try(api.DKEKEscrow, escrow))
	file := api.EscrowFileRequest{Ceremony: dealing, Person: "alice"}
	o.try(api.EscrowCollect, api.EscrowCollectRequest{EscrowFileRequest: file})
	o.try(api.EscrowSend, api.EscrowSendRequest{})
	o.try(api.DKEKNeedsShow, nil)
	if o.try(api.DKEKSupply, api.DKEKSupplyRequest{}).APIError().Code == api.CodeWrongState { // no ceremony needs it
		o.found[api.DKEKSupply] = "no"
	}
	o.try(api.SetupCheck, api.SetupCheckRequest{})
	o.try(api.SetupEnter, api.SetupEnterRequest{})
	o.try(api.KeyExport, api.KeyExportRequest{Key: "aes"})

	id, _ := opened(o.send(api.KeyExport, api.KeyExportRequest{Key: "aes"}))
	o.try(api.CeremonyShow, api.CeremonyQuery{ID: id})
	o.try(api.CeremonyAttached, api.AttachedQuery{ID: id})
	o.try(api.CeremonyApprove, o.signed(o.Operators[0], fsm.DomainApproval, id))
	if o.try(api.KeyFetch, api.KeyFileRequest{Ceremony: id}).APIError().Code == api.CodeWrongState { // it is not approved
		o.found[api.KeyFetch] = "no"
	}
	o.try(api.CeremonyDeny, o.signed(o.Operators[0], fsm.DomainDeny, id))
	o.try(api.DKEKRekeyCheck, api.RekeyHosts{})
	o.try(api.DKEKRekey, api.RekeyRequest{Step: api.RekeyDeal})
}

func (o *loner) tryDevicesAndMembers() {
	second, third, blank := o.Members[1], o.Members[2], o.Members[3]
	o.try(api.DeviceReplace, api.ReplaceRequest{Node: blank.Name})
	o.try(api.MemberRemove, api.MemberRemoveRequest{Node: blank.Name})

	for slot := hsm.Slot(100000); slot < 100002; slot++ {
		_, err := second.Device.Generate(o.t.Context(), slot, hsm.Ed25519, hsm.Attributes{Label: "stranger"})
		clustertest.Must(o.t, err)
	}
	second.Restart()
	time.Sleep(time.Minute)
	aside := func(act fsm.DeviceAct, slot uint32, name string) api.AsideRequest {
		order := clustertest.DeviceStatement(o.t, second, act)
		order.Slot, order.Name = slot, name
		return api.AsideRequest{Node: second.Name, OperatorWord: clustertest.SignStatement(o.t, o.Operators[0], order)}
	}
	o.try(api.DeviceAside, aside(fsm.ActAdopt, 100000, "found"))
	o.try(api.DeviceAside+" delete", aside(fsm.ActDelete, 100001, ""))

	third.Crash()
	time.Sleep(time.Minute)
	o.together(api.KeyDelete, api.KeyDeleteRequest{Key: "aes", AfterSeconds: new(int64(0))})
	time.Sleep(time.Minute)
	o.try(api.KeyDestroyExcept, api.DestroyExceptRequest{Key: "aes@1", Nodes: []string{third.Name}})
	o.try(api.MemberRemove, api.MemberRemoveRequest{Node: third.Name})
	for former := range o.at.View().FormerDevices() {
		o.try(api.DeviceRetire, api.RetireRequest{Serial: former.Serial, Index: former.Index, Reason: "shredded"})
	}
	o.try(api.DeviceWipe, clustertest.WipeRequest(o.t, o.Operators[0], second))
}
