// Command attested records a sample key attestation by running a node whose emulated card generates a key. It is
// separate from the samples command, which must also compile with versions that do not support attestations.
//
//	attested NODECTL DIR
package main

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"log"
	"os"
	"os/exec"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

const script = `
export NODECTL_CLUSTER=cluster.json NODECTL_KEY=operator.pem
"$0" key create attested --type ecdsa-p256
"$0" key public attested > public.pem
"$0" key attest attested --root card/test-root.cvc --out bundle.json
if "$0" device list -o json | grep -q ecdsa-brainpoolp256r1; then # since 0.6.0
	"$0" key create brainpool --type ecdsa-brainpoolp256r1
	"$0" key public brainpool > brainpool.pem
fi
date --utc +%FT%TZ > time
`

func main() {
	program, dir := os.Args[1], os.Args[2]
	check(os.Mkdir(dir, 0o700))
	check(os.Chdir(dir))
	cluster := nodetest.StartWith(nodetest.Outside(), 1, nodetest.Options{
		Dir: dir,
		Configure: func(m *nodetest.Member) {
			m.Plug(openCard)
			m.Config.Network, m.Config.Listen = nil, "127.0.0.1:27400"
			m.Config.OpenScratch = func(context.Context) (hsm.Token, error) {
				scratch := m.Config.Device
				scratch.Device = soft.NewMemory(soft.Options{})
				return scratch, nil
			}
			m.Seal.With(func(seal []byte) { check(os.WriteFile("seal", seal, 0o600)) })
		},
	})
	defer cluster.Members[0].Close()
	file, err := json.Marshal(cluster.OperatorConfig(0).Cluster)
	check(err)
	check(os.WriteFile("cluster.json", file, 0o600))
	key, err := x509.MarshalPKCS8PrivateKey(cluster.Operators[0].Key)
	check(err)
	check(os.WriteFile("operator.pem", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), 0o600))
	command := exec.Command("sh", "-ec", script, program)
	command.Stderr = os.Stderr
	check(command.Run())
}

type cardReader struct{ *applet.Card }

func (c cardReader) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return c.Card.Transmit(command), nil
}

func openCard(ctx context.Context) (hsm.Device, error) {
	card, err := applet.Open(applet.Options{Dir: "card"})
	if err != nil {
		return nil, err
	}
	return smartcard.Open(ctx, cardReader{card}, smartcard.Options{Types: smartcard.AllTypes()})
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
