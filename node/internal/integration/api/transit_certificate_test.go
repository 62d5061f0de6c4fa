package api_test

import (
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestRequestsAndChainsOfBrainpoolKeys(t *testing.T) {
	open := func(context.Context) (hsm.Device, error) {
		return soft.NewMemory(soft.Options{GenericCurves: true}), nil
	}
	run(t, 1, nodetest.Options{Plug: func(int) nodetest.Opener { return open }}, func(t *testing.T, f *transitFixture) {
		key := f.Create(f.at, "a/meter", hsm.ECDSABrainpoolP256r1)
		f.want(200, f.owner, "PUT a/keys/meter/csr", "", "CERTIFICATE REQUEST")
		der, err := certs.Create(x509.Certificate{}, x509.Certificate{}, key.Public(), key)
		clustertest.Must(t, err)
		distinct := make([][]byte, 33)
		for i := range distinct {
			distinct[i] = slices.Clone(der)
			distinct[i][len(der)-1] += byte(i)
		}
		body := func(chain [][]byte) string { return fmt.Sprintf(`{"certificate_chain":%q}`, certs.EncodePEM(chain)) }
		f.want(400, f.owner, "PUT a/keys/meter/set-certificate", body(distinct), "limit of 32")
		f.want(200, f.owner, "PUT a/keys/meter/set-certificate", body(slices.Repeat(distinct[:1], 33)))
		f.want(200, f.owner, "GET a/keys/meter", "", "BEGIN CERTIFICATE")
	})
}
