package pkcs11

import (
	"crypto/x509"
	"math/big"
	"slices"
	"testing"
)

func TestAnImportedKeyIsFoundByItsIdentityAndItsName(t *testing.T) {
	t.Parallel()
	private := attribute{ckaClass, number(ckoPrivateKey)}
	for _, count := range []int{1, 2 * smallTokenLimit} {
		custodian := newCrowded(t)
		custodian.keys = custodian.keys[:count]
		custodian.keys[0].Labels = map[string]string{storedCKAID: "00ab", storedCKALabel: "Schlüssel Müller"}
		custodian.keys[0].Versions[0].Imported = "hash"
		c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 2)
		handle := c.one(session, private, attribute{ckaID, []byte{0, 0xab}})
		for _, wanted := range []attribute{
			{ckaLabel, []byte("Schlüssel Müller")}, {ckaLabel, []byte("k000")},
			{ckaLabel, []byte("k000@1")}, {ckaID, []byte("k000@1")},
		} {
			if c.one(session, private, wanted) != handle {
				t.Errorf("%q finds another key", wanted.value)
			}
		}
		if count > 1 {
			continue
		}
		var listed []string // libp11 lists all private keys, and compares their labels itself
		for _, found := range c.find(session, private) {
			listed = append(listed, string(c.read(session, found, ckaLabel).value))
		}
		if !slices.Equal(listed, []string{"Schlüssel Müller", "k000"}) {
			t.Errorf("the list has the labels %q", listed)
		}

		public := custodian.keys[0].Versions[0].Public
		certificates := []*x509.Certificate{{RawSubjectPublicKeyInfo: public, SerialNumber: big.NewInt(1)}}
		certificate := certificateObjects(certificates, keyObjects(custodian.keys[0]), nil)[0]
		if id, _ := certificate.value(ckaID); string(id) != "\x00\xab" {
			t.Errorf("the certificate has the ID %q", id)
		}

		rebuilt := custodian.keys[0]
		rebuilt.Name = "app/id-00ab"
		if objects := keyObjects(rebuilt); len(objects) != 2 {
			t.Errorf("a key that a program generated has %d objects after a rebuild", len(objects))
		}
	}
}
