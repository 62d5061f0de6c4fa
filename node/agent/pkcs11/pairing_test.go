package pkcs11

import "testing"

func TestALabelDoesNotPairTwoVersions(t *testing.T) {
	t.Parallel()
	custodian, dir := &rotating{fake: newFake(t)}, t.TempDir()
	certifyInto(t, dir, "first", custodian.key)
	custodian.rotate(t)
	server := serverOf(t, Config{Custodian: custodian, Certificates: dir})
	for _, test := range []struct {
		read attributeType // of the certificate
		key  attribute
		want returnValue
	}{
		{ckaValue, attribute{ckaLabel, []byte("www")}, ckrKeyFunctionNotPermitted},
		{ckaLabel, attribute{ckaLabel, []byte("www")}, ckrOK},
		{ckaValue, attribute{ckaLabel, []byte("www@2")}, ckrOK},
		{ckaValue, attribute{ckaID, []byte("www@2")}, ckrOK},
		{ckaValue, attribute{ckaID, []byte("www@1")}, ckrOK},
	} {
		c, session := connect(t, server, 2)
		c.read(session, c.one(session, attribute{ckaClass, number(ckoCertificate)}), test.read)
		key := c.one(session, attribute{ckaClass, number(ckoPrivateKey)}, test.key)
		if _, got := c.trySign(session, key, ckmECDSA, nil, make([]byte, 32)); got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
}

// A server keeps the pair that it loaded at its start, also if it reads a newer certificate later.
func TestAMatchingPairKeepsSigning(t *testing.T) {
	t.Parallel()
	custodian, dir := &rotating{fake: newFake(t)}, t.TempDir()
	certifyInto(t, dir, "first", custodian.key)
	server := serverOf(t, Config{Custodian: custodian, Certificates: dir})
	c, session := connect(t, server, 2)
	label := attribute{ckaLabel, []byte("www")}
	key := c.one(session, attribute{ckaClass, number(ckoPrivateKey)}, label)
	readAndSign := func(when string) {
		c.read(session, c.one(session, attribute{ckaClass, number(ckoCertificate)}, label), ckaValue)
		if _, got := c.trySign(session, key, ckmECDSA, nil, make([]byte, 32)); got != ckrOK {
			t.Errorf("%s the rotation: %v", when, got)
		}
	}
	readAndSign("before")
	custodian.rotate(t)
	certifyInto(t, dir, "second", custodian.versions[0].key)
	server.token.invalidateCache()
	readAndSign("after")
}
