package pkcs11

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// caller speaks the protocol as one version of p11-kit's module does.
type caller struct {
	*testing.T
	conn    net.Conn
	offered byte
	last    uint32
}

// connect connects a caller to a server, and opens a session.
func connect(t *testing.T, server *Server, offered byte) (*caller, uint64) {
	t.Helper()
	own, theirs := net.Pipe()
	var ended sync.WaitGroup
	ended.Go(func() {
		if err := server.Serve(context.Background(), theirs); err != nil {
			t.Errorf("the connection ended with: %v", err)
		}
	})
	t.Cleanup(func() { own.Close(); ended.Wait() })
	return openOn(t, own, offered)
}

// openOn opens a session on a new connection.
func openOn(t *testing.T, own net.Conn, offered byte) (*caller, uint64) {
	t.Helper()
	c := &caller{T: t, conn: own, offered: offered}
	if _, err := own.Write([]byte{offered}); err != nil {
		t.Fatal(err)
	}
	var agreed [1]byte
	if _, err := io.ReadFull(own, agreed[:]); err != nil || agreed[0] != min(offered, 2) {
		t.Fatalf("offered version %d, and the answer is %d, %v", offered, agreed[0], err)
	}
	c.must(1, "ayyay", func(e *encoder) { e.given([]byte(handshake)); e.byte(0); e.given(nil) })
	session := c.must(10, "uu", func(e *encoder) { e.uint64(onlySlot); e.uint64(ckfSerialSession | ckfRWSession) })
	return c, session.uint64()
}

// given writes an array that the caller has not left out.
func (e *encoder) given(data []byte) {
	e.byte(1)
	e.bytes(data)
}

func (e *encoder) templateOf(attributes ...attribute) {
	e.uint32(uint32(len(attributes)))
	for _, a := range attributes {
		e.attribute(a)
	}
}

// mechanismOf writes a mechanism as the caller's version does.
func (c *caller) mechanismOf(e *encoder, kind mechanismType, parameters func(*encoder)) {
	e.uint32(uint32(kind))
	switch {
	case parameters == nil && c.offered < 2:
		e.uint32(nullBytes)
	case parameters != nil && c.offered >= 2:
		e.byte(1)
	}
	if parameters != nil {
		parameters(e)
	}
}

func (c *caller) send(call uint32, signature string, values func(*encoder)) uint32 {
	c.Helper()
	var body encoder
	body.uint32(call)
	body.bytes([]byte(signature))
	if values != nil {
		values(&body)
	}
	c.last++
	var request encoder
	request.uint32(c.last)
	request.uint32(6)
	request.uint32(uint32(len(body.body)))
	request.body = append(request.body, "client"...)
	if _, err := c.conn.Write(append(request.body, body.body...)); err != nil {
		c.Fatal(err)
	}
	return c.last
}

// receive reads an answer. It returns the number of its request, its values and its return
// value.
func (c *caller) receive() (uint32, *decoder, returnValue) {
	c.Helper()
	answer, err := readMessage(c.conn)
	if err != nil {
		c.Fatal(err)
	}
	d := &decoder{rest: answer.body}
	if call, signature := d.uint32(), string(d.bytes()); call == 0 {
		if signature != "u" || len(d.rest) != 8 {
			c.Fatalf("an error has the signature %q and %d bytes", signature, len(d.rest))
		}
		return answer.number, d, returnValue(d.uint64())
	}
	return answer.number, d, ckrOK
}

func (c *caller) try(call uint32, signature string, values func(*encoder)) (*decoder, returnValue) {
	c.Helper()
	sent := c.send(call, signature, values)
	number, d, value := c.receive()
	if number != sent {
		c.Fatalf("request %d is answered as %d", sent, number)
	}
	return d, value
}

func (c *caller) must(call uint32, signature string, values func(*encoder)) *decoder {
	c.Helper()
	d, value := c.try(call, signature, values)
	if value != ckrOK {
		c.Fatalf("%s: %v", calls[call].name, value)
	}
	return d
}

func (c *caller) find(session uint64, wanted ...attribute) []uint64 {
	c.Helper()
	c.must(26, "uaA", func(e *encoder) { e.uint64(session); e.templateOf(wanted...) })
	d := c.must(27, "ufu", func(e *encoder) { e.uint64(session); e.uint32(1000) })
	c.must(28, "u", func(e *encoder) { e.uint64(session) })
	d.byte()
	found := make([]uint64, d.uint32())
	for i := range found {
		found[i] = d.uint64()
	}
	return found
}

func (c *caller) one(session uint64, wanted ...attribute) uint64 {
	c.Helper()
	found := c.find(session, wanted...)
	if len(found) != 1 {
		c.Fatalf("%d objects are like %x", len(found), wanted)
	}
	return found[0]
}

// attribute returns the value of an attribute, or the reason why there is none.
func (c *caller) attribute(session, object uint64, kind attributeType) ([]byte, returnValue) {
	c.Helper()
	d := c.must(24, "uufA", func(e *encoder) {
		e.uint64(session)
		e.uint64(object)
		e.uint32(1)
		e.uint32(uint32(kind))
		e.uint32(4096)
	})
	d.uint32()
	d.uint32()
	var value []byte
	if d.byte() == 1 {
		size := d.uint32()
		if kind.encoding() == encodingBytes {
			d.uint32()
		}
		value = d.consume(uint64(size))
	}
	return value, returnValue(d.uint64())
}

func (c *caller) trySign(session, key uint64, kind mechanismType, parameters func(*encoder), data []byte) ([]byte, returnValue) {
	c.Helper()
	if _, value := c.try(42, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, kind, parameters); e.uint64(key) }); value != ckrOK {
		return nil, value
	}
	d, value := c.try(43, "uayfy", func(e *encoder) { e.uint64(session); e.given(data); e.uint32(512) })
	if value != ckrOK {
		return nil, value
	}
	return d.data(), ckrOK
}

func pssParameters(e *encoder) { e.uint64(uint64(ckmSHA256)); e.uint64(ckgMGF1SHA256); e.uint64(32) }

// Each version of p11-kit encodes the same requests differently, and all of them work.
func TestVersionsOfTheProtocol(t *testing.T) {
	t.Parallel()
	custodian := custodian.FromClient(nodetest.Start(t, 1).Client())
	for _, spec := range []api.KeyCreateRequest{
		{Name: "rsa", Type: "rsa-2048"}, {Name: "dh", Type: "ecdsa-p256", Usage: []api.Verb{api.VerbDerive}}, {Name: "aes", Type: "aes-256"},
	} {
		if _, err := custodian.CreateKey(t.Context(), spec); err != nil {
			t.Fatal(err)
		}
	}
	server, err := New(Config{Custodian: custodian})
	if err != nil {
		t.Fatal(err)
	}
	for _, offered := range []byte{0, 1, 2, 3} {
		t.Run(fmt.Sprint(offered), func(t *testing.T) {
			c, session := connect(t, server, offered)
			c.signsAndDecrypts(session, custodian)
			c.derives(session)
			c.makesKeys(session)
		})
	}
}

func (c *caller) signsAndDecrypts(session uint64, custodian custodian.Custodian) {
	c.Helper()
	key, err := custodian.Key(c.Context(), "rsa")
	if err != nil {
		c.Fatal(err)
	}
	parsed, err := x509.ParsePKIXPublicKey(key.Versions[0].Public)
	if err != nil {
		c.Fatal(err)
	}
	public := parsed.(*rsa.PublicKey)
	private := c.one(session, attribute{ckaClass, number(ckoPrivateKey)}, attribute{ckaID, []byte("rsa@1")})
	digest := sha256.Sum256([]byte("text"))
	signature, value := c.trySign(session, private, ckmSHA256RSAPSS, pssParameters, []byte("text"))
	if value != ckrOK || rsa.VerifyPSS(public, crypto.SHA256, digest[:], signature, nil) != nil {
		c.Errorf("PSS: %v, or a wrong signature", value)
	}
	signature, value = c.trySign(session, private, ckmSHA256RSAPKCS, nil, []byte("text"))
	if value != ckrOK || rsa.VerifyPKCS1v15(public, crypto.SHA256, digest[:], signature) != nil {
		c.Errorf("PKCS #1 v1.5: %v, or a wrong signature", value)
	}
	sealed, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public, []byte("secret"), []byte("label"))
	if err != nil {
		c.Fatal(err)
	}
	oaep := func(e *encoder) {
		e.uint64(uint64(ckmSHA256))
		e.uint64(ckgMGF1SHA256)
		e.uint64(ckzDataSpecified)
		e.bytes([]byte("label"))
	}
	if plain := c.decrypts(session, private, ckmRSAOAEP, oaep, sealed); string(plain) != "secret" {
		c.Errorf("OAEP gives %q", plain)
	}
	encrypted, err := custodian.Encrypt(c.Context(), "aes", []byte("secret"), []byte("row"))
	if err != nil {
		c.Fatal(err)
	}
	gcm := func(e *encoder) {
		e.bytes(encrypted.Ciphertext[:gcmNonceSize])
		e.uint64(96)
		e.bytes([]byte("row"))
		e.uint64(128)
	}
	aes := c.one(session, attribute{ckaClass, number(ckoSecretKey)}, attribute{ckaLabel, []byte("aes")})
	if plain := c.decrypts(session, aes, ckmAESGCM, gcm, encrypted.Ciphertext[gcmNonceSize:]); string(plain) != "secret" {
		c.Errorf("AES-GCM gives %q", plain)
	}
}

// decrypts asks for the length first, then decrypts into a buffer that is too small, and then
// into a large one.
func (c *caller) decrypts(session, key uint64, kind mechanismType, parameters func(*encoder), data []byte) []byte {
	c.Helper()
	c.must(33, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, kind, parameters); e.uint64(key) })
	var plain []byte
	for _, to := range []capacity{noBuffer, 1, 512} {
		d := c.must(34, "uayfy", func(e *encoder) { e.uint64(session); e.given(data); e.uint32(uint32(to)) })
		plain = d.data()
		if (plain != nil) != (to == 512) {
			c.Errorf("with room for %d bytes, %d came", to, len(plain))
		}
	}
	return plain
}

func (c *caller) derives(session uint64) {
	c.Helper()
	peer, err := ecdh.P256().GenerateKey(rand.Reader)
	if err != nil {
		c.Fatal(err)
	}
	private := c.one(session, attribute{ckaClass, number(ckoPrivateKey)}, attribute{ckaLabel, []byte("dh")})
	point, _ := c.attribute(session, private, ckaECPoint)
	var own []byte
	if _, err := asn1.Unmarshal(point, &own); err != nil {
		c.Fatal(err)
	}
	public, err := ecdh.P256().NewPublicKey(own)
	if err != nil {
		c.Fatal(err)
	}
	want, err := peer.ECDH(public)
	if err != nil {
		c.Fatal(err)
	}
	peerPoint := peer.PublicKey().Bytes()
	call := uint32(callDeriveKey)
	if c.offered >= 2 {
		call = callDeriveKey2
		peerPoint = append([]byte{2 + peerPoint[64]&1}, peerPoint[1:33]...) // compressed
	}
	d := c.must(call, "uMuaA", func(e *encoder) {
		e.uint64(session)
		c.mechanismOf(e, ckmECDH1Derive, func(e *encoder) { e.uint64(ckdNull); e.uint32(nullBytes); e.bytes(peerPoint) })
		e.uint64(private)
		e.templateOf(attribute{ckaClass, number(ckoSecretKey)}, attribute{ckaToken, boolean(false)})
	})
	if call == callDeriveKey2 {
		if value, changed := returnValue(d.uint64()), d.byte(); value != ckrOK || changed != 0 {
			c.Errorf("the derivation is answered with %v, and %d for changed parameters", value, changed)
		}
	}
	secret := d.uint64()
	if len(d.rest) > 0 {
		c.Errorf("the derivation is answered with %d bytes more", len(d.rest))
	}
	if got, _ := c.attribute(session, secret, ckaValue); !bytes.Equal(got, want) {
		c.Errorf("ECDH gives %x: want %x", got, want)
	}
	c.must(22, "uu", func(e *encoder) { e.uint64(session); e.uint64(secret) })
	if _, value := c.try(22, "uu", func(e *encoder) { e.uint64(session); e.uint64(secret) }); value != ckrObjectHandleInvalid {
		c.Errorf("a secret that was destroyed: %v", value)
	}
}

func (c *caller) makesKeys(session uint64) {
	c.Helper()
	id := []byte{0, 0xFF, c.offered}
	curve, err := asn1.Marshal(asn1.ObjectIdentifier{1, 2, 840, 10045, 3, 1, 7})
	if err != nil {
		c.Fatal(err)
	}
	d := c.must(59, "uMaAaA", func(e *encoder) {
		e.uint64(session)
		c.mechanismOf(e, ckmECKeyPairGen, nil)
		e.templateOf(attribute{ckaECParams, curve}, attribute{ckaID, id})
		e.templateOf(attribute{ckaToken, boolean(true)}, attribute{ckaID, id}, attribute{ckaLabel, []byte("mine")})
	})
	public, private := d.uint64(), d.uint64()
	if found := c.find(session, attribute{ckaID, id}); !slices.Contains(found, public) || !slices.Contains(found, private) || len(found) != 2 {
		c.Errorf("made %d and %d, found %v", public, private, found)
	}
	if _, value := c.trySign(session, private, ckmECDSA, nil, make([]byte, 32)); value != ckrOK {
		c.Errorf("to sign with the key that was made: %v", value)
	}
}

// fake is a custodian with one P-256 key, www. A test can replace its methods.
type fake struct {
	custodian.Custodian
	key    *ecdsa.PrivateKey
	sign   func(ctx context.Context) error
	create func(api.KeyCreateRequest) (api.Key, error)
	list   error
	labels map[string]string // of each key
}

func newFake(t testing.TB) *fake {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return &fake{key: key}
}

func (f *fake) shown(name string) api.Key {
	public, err := x509.MarshalPKIXPublicKey(f.key.Public())
	if err != nil {
		panic(err)
	}
	return api.Key{
		Name: name, Type: "ecdsa-p256", Usage: []api.Verb{api.VerbSign, api.VerbVerify}, Labels: f.labels, Newest: 1,
		Versions: []api.KeyVersion{{Number: 1, State: "enabled", Public: public}},
	}
}

func (f *fake) Keys(context.Context, string) iter.Seq2[api.Key, error] {
	key := f.shown("www")
	if f.create != nil {
		key.Labels = nil // they are those of the key that it makes
	}
	return func(yield func(api.Key, error) bool) { yield(key, f.list) }
}

func (f *fake) Key(_ context.Context, name string) (api.Key, error) { return f.shown(name), nil }

func (f *fake) Sign(ctx context.Context, _ string, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	if f.sign != nil {
		if err := f.sign(ctx); err != nil {
			return nil, err
		}
	}
	return f.key.Sign(rand.Reader, digest, options)
}

func (f *fake) CreateKey(_ context.Context, request api.KeyCreateRequest) (api.Key, error) {
	if f.create == nil {
		return api.Key{}, errors.New("no key is made here")
	}
	return f.create(request)
}

func (f *fake) Random(_ context.Context, n int) ([]byte, error) { return make([]byte, n), nil }

func serverOf(t testing.TB, config Config) *Server {
	t.Helper()
	server, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	return server
}

// A slow signature does not delay other signatures on the same connection, or the end of the
// connection.
func TestSlowSignature(t *testing.T) {
	t.Parallel()
	custodian := newFake(t)
	release, begun := make(chan struct{}), make(chan struct{}, 2)
	var first sync.Once
	custodian.sign = func(ctx context.Context) error {
		slow := false
		first.Do(func() { slow = true })
		begun <- struct{}{}
		if slow {
			select {
			case <-release:
			case <-ctx.Done():
			}
		}
		return ctx.Err()
	}
	c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 1)
	goOn := sync.OnceFunc(func() { close(release) })
	t.Cleanup(goOn)
	key := c.one(session, attribute{ckaClass, number(ckoPrivateKey)})
	other := c.must(10, "uu", func(e *encoder) { e.uint64(onlySlot); e.uint64(ckfSerialSession) }).uint64()
	sign := func(session uint64) uint32 {
		c.must(42, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, ckmECDSA, nil); e.uint64(key) })
		return c.send(43, "uayfy", func(e *encoder) { e.uint64(session); e.given(make([]byte, 32)); e.uint32(64) })
	}
	slow := sign(session)
	<-begun
	if err := c.conn.SetDeadline(time.Now().Add(20 * time.Second)); err != nil { // the answer may never come
		t.Fatal(err)
	}
	fast := sign(other)
	if number, _, value := c.receive(); number != fast || value != ckrOK {
		t.Errorf("request %d is answered first, with %v: want %d", number, value, fast)
	}
	goOn()
	if number, _, value := c.receive(); number != slow || value != ckrOK {
		t.Errorf("request %d is answered second, with %v: want %d", number, value, slow)
	}
}

// An error of the cluster becomes a return value of PKCS #11, and Report gets its whole text.
func TestErrors(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	var reported []error
	custodian := newFake(t)
	server := serverOf(t, Config{Custodian: custodian, Report: func(_, _ string, err error) {
		mu.Lock()
		defer mu.Unlock()
		reported = append(reported, err)
	}})
	c, session := connect(t, server, 2)
	key := c.one(session, attribute{ckaClass, number(ckoPrivateKey)})
	for code, want := range map[api.Code]returnValue{
		api.CodeForbidden: ckrKeyFunctionNotPermitted, api.CodeSealed: ckrDeviceError, api.CodeNoQuorum: ckrDeviceError,
		api.CodeTooLarge: ckrDataLenRange, api.CodeUnsupported: ckrMechanismInvalid, api.CodeNotFound: ckrKeyHandleInvalid,
	} {
		refused := &api.Error{Code: code, Message: "why " + string(code)}
		custodian.sign = func(context.Context) error { return fmt.Errorf("client: %w", refused) }
		if _, got := c.trySign(session, key, ckmECDSA, nil, make([]byte, 32)); got != want {
			t.Errorf("%s: %v, want %v", code, got, want)
		}
		mu.Lock()
		if last := reported[len(reported)-1]; !errors.Is(last, refused) || !strings.Contains(last.Error(), "why") {
			t.Errorf("%s is reported as %v", code, last)
		}
		mu.Unlock()
	}
	custodian.sign = nil
	for name, try := range map[string]struct {
		call      uint32
		signature string
		values    func(*encoder)
		want      returnValue
	}{
		"an unknown mechanism": {42, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, 0x1057, nil); e.uint64(key) }, ckrMechanismInvalid},
		"a salt that is too long": {42, "uMu", func(e *encoder) {
			e.uint64(session)
			c.mechanismOf(e, ckmRSAPSS, func(e *encoder) { e.uint64(uint64(ckmSHA256)); e.uint64(ckgMGF1SHA256); e.uint64(222) })
			e.uint64(key)
		}, ckrMechanismParamInvalid},
		"another type of key": {42, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, ckmRSAPKCS, nil); e.uint64(key) },
			ckrKeyTypeInconsistent},
		"no such key": {42, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, ckmECDSA, nil); e.uint64(999) },
			ckrKeyHandleInvalid},
		"no such session":               {43, "uayfy", func(e *encoder) { e.uint64(999); e.given(nil); e.uint32(64) }, ckrSessionHandleInvalid},
		"a signature that is not begun": {43, "uayfy", func(e *encoder) { e.uint64(session); e.given(nil); e.uint32(64) }, ckrOperationNotInitialized},
		"to make a secret key":          {58, "uMaA", nil, ckrFunctionNotSupported},
		"to destroy a key":              {22, "uu", func(e *encoder) { e.uint64(session); e.uint64(key) }, ckrActionProhibited},
		"a function that there is not":  {4711, "", nil, ckrFunctionNotSupported},
		"another signature":             {42, "uM", nil, ckrArgumentsBad},
		"a request that is too short":   {43, "uayfy", func(e *encoder) { e.uint64(session) }, ckrArgumentsBad},
		"a request that is too long": {43, "uayfy",
			func(e *encoder) { e.uint64(session); e.given(make([]byte, maxMessage)); e.uint32(64) }, ckrDataLenRange},
	} {
		if _, got := c.try(try.call, try.signature, try.values); got != try.want {
			t.Errorf("%s: %v, want %v", name, got, try.want)
		}
	}
	for code, want := range map[api.Code]returnValue{api.CodeStale: ckrDeviceError, api.CodeForbidden: ckrFunctionFailed} {
		custodian.list = &api.Error{Code: code}
		other, session := connect(t, server, 0)
		if _, got := other.try(26, "uaA", func(e *encoder) { e.uint64(session); e.templateOf() }); got != want {
			t.Errorf("a search, with %s: %v, want %v", code, got, want)
		}
	}
}

// A program can ask for a signature's length several times, and the operation goes on.
func TestSignInParts(t *testing.T) {
	t.Parallel()
	custodian := newFake(t)
	c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 1)
	private, public := c.one(session, attribute{ckaClass, number(ckoPrivateKey)}), c.one(session, attribute{ckaClass, number(ckoPublicKey)})
	c.must(42, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, ckmECDSASHA256, nil); e.uint64(private) })
	c.must(48, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, ckmECDSASHA256, nil); e.uint64(public) })
	for _, part := range []string{"some ", "text"} {
		for _, call := range []uint32{44, 50} {
			c.must(call, "uay", func(e *encoder) { e.uint64(session); e.given([]byte(part)) })
		}
	}
	for _, to := range []capacity{noBuffer, emptyBuffer, 63} {
		d := c.must(45, "ufy", func(e *encoder) { e.uint64(session); e.uint32(uint32(to)) })
		if there, length := d.byte(), d.uint32(); there != 0 || length != 64 {
			t.Errorf("with room for %d: %d, %d", to, there, length)
		}
	}
	signature := c.must(45, "ufy", func(e *encoder) { e.uint64(session); e.uint32(64) }).data()
	c.must(51, "uay", func(e *encoder) { e.uint64(session); e.given(signature) })
	signature[0]++
	c.must(48, "uMu", func(e *encoder) { e.uint64(session); c.mechanismOf(e, ckmECDSASHA256, nil); e.uint64(public) })
	if _, got := c.try(49, "uayay", func(e *encoder) { e.uint64(session); e.given([]byte("some text")); e.given(signature) }); got != ckrSignatureInvalid {
		t.Errorf("a wrong signature: %v", got)
	}
}

// The cluster must sign exactly the bytes that the caller gave.
func TestDigestInfo(t *testing.T) {
	digest := sha256.Sum256([]byte("text"))
	whole := slices.Concat([]byte{0x30, 0x31, 0x30, 0x0D, 6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 1, 5, 0, 4, 0x20}, digest[:])
	if got, by, err := parseDigestInfo(whole); err != nil || by != crypto.SHA256 || !bytes.Equal(got, digest[:]) {
		t.Errorf("%x, %v, %v", got, by, err)
	}
	withoutNull := slices.Concat([]byte{0x30, 0x2F, 0x30, 0x0B, 6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, 1, 4, 0x20}, digest[:])
	for _, other := range [][]byte{digest[:], make([]byte, 36), withoutNull, whole[:50], append(slices.Clone(whole), 0), nil} {
		if _, _, err := parseDigestInfo(other); returnValueOf(err) != ckrDataInvalid {
			t.Errorf("%x: %v", other, err)
		}
	}
}

// noError ends the test if there is an error.
func noError(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (*fake) SeenVersions() *custodian.NewestVersions { return new(custodian.NewestVersions) }

// DeleteKey refuses as the cluster does for a client that may not manage keys.
func (*fake) DeleteKey(context.Context, string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: api.CodeNotAllowed}
}
