package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/hex"
	"path/filepath"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// cardTransport is an emulated card that a driver may use.
type cardTransport struct{ *applet.Card }

func (c cardTransport) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return c.Card.Transmit(command), nil
}

// card makes the folder of an emulated card with a key, and the card's enrolment.
func (m *generator) card() {
	ctx := context.Background()
	dir := filepath.Join(m.work, "card")
	emulated, err := applet.Open(applet.Options{Dir: dir})
	check(err)
	device, err := smartcard.Open(ctx, cardTransport{emulated}, smartcard.Options{})
	check(err)
	pin := hsm.NewSecret([]byte("135792468"))
	check(device.Initialise(ctx,
		hsm.InitOptions{Label: "sample", PIN: pin, SOPIN: hsm.NewSecret([]byte("1357924680acebdf")), Shares: 1}))
	check(device.Login(ctx, pin))
	_, err = device.ImportShare(ctx, hsm.NewSecret(bytes.Repeat([]byte{7}, hsm.ShareSize)))
	check(err)
	results, err := enrol.Probe(ctx, device, []hsm.KeyType{hsm.ECDSAP256}, nil)
	check(err)
	info, err := device.Info(ctx)
	check(err)
	check(enrol.NewRecord(info, time.Now(), results).Write(m.path("files/enrolment.json")))
	made, err := device.Generate(ctx, 3, hsm.ECDSAP256, hsm.Attributes{Label: "sample", Tag: []byte("tag")})
	check(err)
	public, err := x509.MarshalPKIXPublicKey(made.Public)
	check(err)
	check(device.Close())
	m.writeJSON("files/card.json",
		map[string]any{"Serial": info.Serial, "PIN": "135792468", "Slot": made.Slot, "Public": public})
	m.pack("card.tar.gz", m.work, "card")
}

// blob wraps a key as a PKCS#11 token does.
func (m *generator) blob() {
	whole := secret.Random(dkek.Size)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(err)
	keys, err := keyblob.NewKeys(whole)
	check(err)
	wrapped, err := keys.WrapForToken(keyblob.EC{Key: key})
	check(err)
	public, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
	check(err)
	m.writeJSON("files/blob.json", map[string]any{"DKEK": reveal(whole), "Blob": wrapped, "Public": public})
}

func (m *generator) yubiHSM() {
	m.writeFile("files/yubihsm.json", m.run("go", "run", "./dev/samples/yubihsm"))
}

// plain splits a DKEK for paper: any two of three shares are enough.
func (m *generator) plain() {
	whole := secret.Random(dkek.Size)
	shares, err := dkek.SplitPlain(whole, 3, 2)
	check(err)
	var texts []string
	for _, share := range shares {
		text, err := share.EncodeText()
		check(err)
		texts = append(texts, string(reveal(text)))
	}
	m.writeJSON("files/plain.json", map[string]any{"DKEK": hex.EncodeToString(reveal(whole)), "Shares": texts})
}

func reveal(s *secret.Bytes) (content []byte) {
	s.With(func(b []byte) { content = bytes.Clone(b) })
	return content
}

// section writes a custodian's part of its host's snapshot.
func (m *generator) section() {
	cluster := nodetest.StartWith(nodetest.Outside(), 1, nodetest.Options{Hosted: true})
	member := cluster.Members[0]
	key, err := member.CreateKey(context.Background(), node.KeySpec{Name: "released/hosted", Type: hsm.ECDSAP256})
	check(err)
	var content bytes.Buffer
	_, err = member.Embedder.Replica.Snapshot().WriteTo(&content)
	check(err)
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	check(err)
	m.writeFile("files/section", content.Bytes())
	m.writeJSON("files/section.json", map[string]any{"Key": "released/hosted", "Public": public})
}

// unsignedBackup extracts a backup from the sample that section wrote.
func (m *generator) unsignedBackup() {
	m.run(m.program, "cluster", "backup", "extract", m.path("files/section"), "--out", m.path("files/unsigned.backup"))
}
