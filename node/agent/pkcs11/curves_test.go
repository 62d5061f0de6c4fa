package pkcs11_test

import (
	"context"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestGenericCurvesAgreeWithOpenSSL(t *testing.T) {
	testtier.Programs(t, "pkcs11-tool", "openssl")
	testtier.Files(t, modulePattern)
	t.Parallel()
	open := func(context.Context) (hsm.Device, error) {
		return soft.NewMemory(soft.Options{GenericCurves: true}), nil
	}
	c := nodetest.StartWith(t, 1, nodetest.Options{
		Policy: node.Policy{Legacy: []hsm.KeyType{hsm.ECDSAP192}}, Plug: func(int) nodetest.Opener { return open },
	})
	r := begin(t, pkcs11.Config{Custodian: custodian.FromClient(c.Client())})
	openssl := func(line string) string { return r.run("openssl", strings.Fields(line)...) }
	r.write("text", "text")
	openssl("dgst -sha512 -binary -out digest text")

	for _, curve := range []string{"P-192", "brainpoolP256r1", "brainpoolP384r1", "brainpoolP512r1", "secp256k1"} {
		name := "ecdsa-" + strings.ToLower(strings.ReplaceAll(curve, "-", ""))
		key := r.create(api.KeyCreateRequest{
			Name: name, Type: name, Legacy: curve == "P-192", Usage: []api.Verb{api.VerbSign, api.VerbDerive},
		})
		r.write("public", string(key.Versions[0].Public))
		tool := func(line string) string { return r.tool(append(strings.Fields(line), "--id", hexID(name+"@1"))...) }

		tool("--sign -m ECDSA --signature-format openssl -i digest -o signature")
		openssl("dgst -sha512 -verify public -keyform DER -signature signature text")
		tool("--sign -m ECDSA -i digest -o signature")
		if out := tool("--verify -m ECDSA -i digest --signature-file signature"); !strings.Contains(out, "is valid") {
			t.Errorf("%s: %s", curve, out)
		}

		openssl("genpkey -algorithm EC -out peer -pkeyopt ec_paramgen_curve:" + curve)
		// Not every version of p11-kit passes ECDH on to the agent.
		got, err := r.custodian.Derive(t.Context(), name, []byte(openssl("pkey -in peer -pubout -outform DER")))
		if err != nil || string(got) != openssl("pkeyutl -derive -inkey peer -peerkey public -peerform DER") {
			t.Errorf("%s: OpenSSL derives another secret, or %v", curve, err)
		}
	}

	r.tool("--keypairgen", "--key-type", "EC:brainpoolP256r1", "--id", "01")
	if key, err := r.custodian.Key(t.Context(), "id-01"); err != nil || key.Type != "ecdsa-brainpoolp256r1" {
		t.Errorf("generated a key of type %q: %v", key.Type, err)
	}
	software := begin(t, pkcs11.Config{})
	out, _ := software.try("pkcs11-tool", "--module", module, "--keypairgen", "--key-type", "EC:secp256k1", "--id", "01")
	if !strings.Contains(out, "(0x140)") {
		t.Errorf("want CKR_CURVE_NOT_SUPPORTED from a software device:\n%s", out)
	}
}
