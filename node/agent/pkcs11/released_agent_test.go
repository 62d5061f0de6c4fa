package pkcs11

import (
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/agent/internal/agenttest"
)

// The agent of each release and this one get the same calls: every function, and every attribute and mechanism with
// every key type. Both use one cluster, so results are compared by their values.
func TestReleasedAgentAnswersAlike(t *testing.T) {
	t.Parallel()
	agenttest.ForEachRelease(t, releasetest.PKCS11, func(t *testing.T, released *agenttest.Released, tally agenttest.Tally) {
		var keys []comparedKey
		for _, keyType := range agenttest.KeyTypes() {
			keys = append(keys, newComparedKey(t, released, keyType))
		}
		for _, name := range []string{"old", "new"} {
			released.Create(name+"/pair", keytype.ByName("ecdsa-p256"))
			released.Create(name+"/secret", keytype.ByName("aes-256"))
		}
		c := &comparison{tally: tally, old: &comparedAgent{name: "old"}, new: &comparedAgent{name: "new"}}
		server := serverOf(t, Config{Custodian: released.Custodian, Cluster: released.Cluster})
		connectBoth := func(version byte) {
			conn, err := net.Dial("unix", filepath.Join(released.Sockets, "pkcs11"))
			agenttest.Must(t, err)
			t.Cleanup(func() { conn.Close() })
			c.old.caller, c.old.session = openOn(t, conn, version)
			c.new.caller, c.new.session = connect(t, server, version)
			c.old.handles, c.new.handles = map[string]uint64{}, map[string]uint64{}
		}
		for _, version := range []byte{0, maxProtocolVersion} { // they encode mechanisms differently
			connectBoth(version)
			for _, key := range keys {
				c.uses(key)
			}
		}
		for _, key := range keys {
			c.attributes(key)
		}
		c.changes()
		c.generation()
		c.mechanismInfos()
		for _, number := range slices.Sorted(maps.Keys(calls)) {
			connectBoth(maxProtocolVersion) // some functions end the session
			c.function(number)
		}
		t.Logf("compared %d calls", c.calls)
	})
}

type comparedAgent struct {
	*caller
	name    string
	session uint64
	handles map[string]uint64 // that this connection has found
}

type comparison struct {
	old, new *comparedAgent
	tally    agenttest.Tally
	calls    int
}

// comparedKey is a key, with the inputs that both agents get for it.
type comparedKey struct {
	keytype.Type
	nonce, peer []byte
	ciphertexts map[mechanismType][]byte
}

func newComparedKey(t *testing.T, released *agenttest.Released, keyType keytype.Type) comparedKey {
	k := comparedKey{Type: keyType, nonce: make([]byte, gcmNonceSize), ciphertexts: map[mechanismType][]byte{}}
	public, _ := keytype.ParsePublic(released.Create(k.Name, keyType).Versions[0].Public) // a symmetric key has none
	plaintext := []byte("secret")
	var err error
	switch k.Family {
	case keytype.RSA:
		k.ciphertexts[ckmRSAOAEP], err = rsa.EncryptOAEP(crypto.SHA256.New(), rand.Reader, public.(*rsa.PublicKey), plaintext, []byte("label"))
		agenttest.Must(t, err)
		//lint:ignore SA1019 some programs have such ciphertexts
		k.ciphertexts[ckmRSAPKCS], err = rsa.EncryptPKCS1v15(rand.Reader, public.(*rsa.PublicKey), plaintext)
	case keytype.EC:
		k.peer, err = public.(*ecdsa.PublicKey).Bytes()
	case keytype.AES:
		made, err := released.Custodian.Encrypt(t.Context(), k.Name, plaintext, []byte("label"))
		agenttest.Must(t, err)
		k.nonce, k.ciphertexts[ckmAESGCM] = made.Ciphertext[:gcmNonceSize], made.Ciphertext[gcmNonceSize:]
	}
	agenttest.Must(t, err)
	return k
}

// parameters returns what writes the parameters of a mechanism, or nil if it has none.
func (k comparedKey) parameters(kind mechanismType) func(*encoder) {
	hash := cmp.Or(mechanisms[kind].dataHash, crypto.SHA256)
	hashAndMGF := func(e *encoder) {
		for name, h := range hashes {
			if h.hash == hash {
				e.uint64(uint64(name))
				e.uint64(h.mgf)
			}
		}
	}
	switch {
	case mechanisms[kind].params == nil:
		return nil
	case kind == ckmRSAOAEP:
		return func(e *encoder) { hashAndMGF(e); e.uint64(ckzDataSpecified); e.bytes([]byte("label")) }
	case kind == ckmAESGCM:
		return func(e *encoder) { e.bytes(k.nonce); e.uint64(96); e.bytes([]byte("label")); e.uint64(128) }
	case kind == ckmECDH1Derive:
		return func(e *encoder) { e.uint64(ckdNull); e.uint32(nullBytes); e.bytes(k.peer) }
	}
	return func(e *encoder) { hashAndMGF(e); e.uint64(uint64(hash.Size())) }
}

// compare does the same with both agents, and notes how the results differ.
func (c *comparison) compare(topic, details string, do func(*comparedAgent) ([]byte, returnValue)) {
	c.calls++
	before, was := do(c.old)
	after, is := do(c.new)
	switch {
	case was != is:
		c.tally.Add(topic, fmt.Sprintf("return value %#x is now %#x", uint64(was), uint64(is)), details)
	case !slices.Equal(before, after):
		c.tally.Add(topic, "other result", fmt.Sprintf("%s: %.200q is now %.200q", details, before, after))
	}
}

// inSession calls a function whose first value is the session, and returns the values of the answer.
func (a *comparedAgent) inSession(number uint32, more func(*encoder)) (*decoder, returnValue) {
	return a.try(number, calls[number].request, func(e *encoder) { e.uint64(a.session); more(e) })
}

// object returns the handle of the first of these objects of a key, or 0 if the token has none.
func (a *comparedAgent) object(name string, classes ...objectClass) uint64 {
	search := fmt.Sprint(name, classes)
	for _, class := range classes {
		if a.handles[search] != 0 {
			break
		}
		if found := a.find(a.session, attribute{ckaClass, number(class)}, attribute{ckaLabel, []byte(name)}); len(found) > 0 {
			a.handles[search] = found[0]
		}
	}
	return a.handles[search]
}

// Numbers of the functions that begin an operation. Each is followed by the function for all data, and those for parts.
const (
	callDecryptInit = 33
	callSignInit    = 42
	callVerifyInit  = 48
)

// operate signs, verifies or decrypts data, at once or as one part. last writes the last value: a capacity, or the signature.
func (a *comparedAgent) operate(init uint32, key comparedKey, kind mechanismType, data []byte, inParts bool, last func(*encoder)) ([]byte, returnValue) {
	classes := []objectClass{ckoPrivateKey, ckoSecretKey}
	if init == callVerifyInit {
		classes[0] = ckoPublicKey
	}
	object := a.object(key.Name, classes...)
	d, value := a.inSession(init, func(e *encoder) { a.mechanismOf(e, kind, key.parameters(kind)); e.uint64(object) })
	switch {
	case value != ckrOK:
	case !inParts:
		d, value = a.inSession(init+1, func(e *encoder) { e.given(data); last(e) })
	default:
		d, value = a.inSession(init+2, func(e *encoder) {
			if e.given(data); init == callDecryptInit {
				last(e)
			}
		})
		if value == ckrOK {
			d, value = a.inSession(init+3, last)
		}
	}
	return d.data(), value
}

func (c *comparison) uses(key comparedKey) {
	if c.old.object(key.Name, ckoPrivateKey, ckoSecretKey) == 0 {
		return // attributes notices if only this build has the key
	}
	room := func(e *encoder) { e.uint32(1024) }
	for _, kind := range slices.Sorted(maps.Keys(mechanisms)) {
		details := fmt.Sprintf("%s, mechanism %#x", key.Name, kind)
		for _, inParts := range []bool{false, true} {
			// Nothing, a digest of SHA-256, and its DigestInfo.
			digest := strings.Repeat("d", 32)
			for _, text := range []string{"", digest, "\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20" + digest} {
				data, details := []byte(text), fmt.Sprintf("%s, %d bytes, in parts: %v", details, len(text), inParts)
				var signature []byte
				verify := func(a *comparedAgent) ([]byte, returnValue) {
					return a.operate(callVerifyInit, key, kind, data, inParts, func(e *encoder) { e.given(signature) })
				}
				c.compare("C_Sign", details, func(a *comparedAgent) (_ []byte, value returnValue) {
					signature, value = a.operate(callSignInit, key, kind, data, inParts, room)
					_, verified := verify(c.old) // most signatures are random
					return fmt.Append(nil, len(signature), verified), value
				})
				c.compare("C_Verify", details, verify)
			}
			c.compare("C_Decrypt", details, func(a *comparedAgent) ([]byte, returnValue) {
				return a.operate(callDecryptInit, key, kind, key.ciphertexts[kind], inParts, room)
			})
		}
		c.compare("C_DeriveKey", details, func(a *comparedAgent) ([]byte, returnValue) {
			object := a.object(key.Name, ckoPrivateKey, ckoSecretKey)
			d, value := a.inSession(callDeriveKey, func(e *encoder) {
				a.mechanismOf(e, kind, key.parameters(kind))
				e.uint64(object)
				e.templateOf(attribute{ckaClass, number(ckoSecretKey)}, attribute{ckaToken, boolean(false)})
			})
			if value != ckrOK {
				return nil, value
			}
			return a.attribute(a.session, d.uint64(), ckaValue)
		})
	}
}

// allAttributes returns the ranges of numbers in which PKCS #11 has the attributes of keys and certificates.
func allAttributes() (all []attributeType) {
	for _, span := range [][2]attributeType{
		{ckaClass, 0x12}, {ckaCertificateType, 0x90}, {ckaKeyType, ckaSubprimeBits}, {ckaValueBits, ckaECPoint},
		{ckaSecondaryAuth, ckaWrapWithTrusted}, {ckaWrapTemplate, ckaDeriveTemplate}, {ckaAllowedMechanisms, ckaAllowedMechanisms},
	} {
		for kind := span[0]; kind <= span[1]; kind++ {
			all = append(all, kind)
		}
	}
	return all
}

func (c *comparison) attributes(key comparedKey) {
	for _, class := range []objectClass{ckoPublicKey, ckoPrivateKey, ckoSecretKey} {
		objects := map[*comparedAgent]uint64{c.old: c.old.object(key.Name, class), c.new: c.new.object(key.Name, class)}
		if objects[c.old] == 0 && objects[c.new] == 0 {
			continue
		}
		for _, kind := range allAttributes() {
			c.compare(fmt.Sprintf("attribute %#x", kind), fmt.Sprintf("%s, class %d", key.Name, class), func(a *comparedAgent) ([]byte, returnValue) {
				d, value := a.inSession(24, func(e *encoder) { e.uint64(objects[a]); e.uint32(1); e.uint32(uint32(kind)); e.uint32(4096) })
				return d.rest, value
			})
		}
	}
}

// changes lets each agent change and destroy keys of its own.
func (c *comparison) changes() {
	// The agents share a cluster, so this ID must be taken before the first of them asks for it.
	if value := c.new.set(c.new.session, c.new.object("aes-128", ckoSecretKey), attribute{ckaID, []byte("id")}); value != ckrOK {
		c.new.T.Fatalf("setting the ID: %#x", uint64(value))
	}
	c.compare("C_CreateObject", "a key's certificate", func(a *comparedAgent) ([]byte, returnValue) {
		public, _ := a.attribute(a.session, a.object(a.name+"/pair", ckoPublicKey), ckaPublicKeyInfo)
		own, _ := certificatesFor(a.T, public)
		return nil, a.write(a.session, own)
	})
	for _, class := range []objectClass{ckoPublicKey, ckoPrivateKey, ckoSecretKey} {
		name, details := "/pair", fmt.Sprint("class ", class)
		if class == ckoSecretKey {
			name = "/secret"
		}
		objects := map[*comparedAgent]uint64{c.old: c.old.object("old"+name, class), c.new: c.new.object("new"+name, class)}
		for _, wanted := range []attribute{{ckaToken, boolean(true)}, {ckaToken, boolean(false)}, {ckaID, []byte("id")}} {
			c.compare("C_SetAttributeValue", fmt.Sprint(details, wanted), func(a *comparedAgent) ([]byte, returnValue) {
				_, value := a.inSession(25, func(e *encoder) { e.uint64(objects[a]); e.templateOf(wanted) })
				return nil, value
			})
		}
		c.compare("C_SetAttributeValue", details+", a free ID", func(a *comparedAgent) ([]byte, returnValue) {
			return nil, a.set(a.session, objects[a], attribute{ckaID, []byte(a.name)})
		})
		c.compare("C_DestroyObject", details, func(a *comparedAgent) ([]byte, returnValue) { return nil, a.destroy(a.session, objects[a]) })
	}
}

// generation makes a pair of each type, and pairs with each flag in their template.
func (c *comparison) generation() {
	generate := func(details string, kind mechanismType, size, flag attribute) {
		c.compare("C_GenerateKeyPair", details, func(a *comparedAgent) (flags []byte, _ returnValue) {
			private := template{flag, {ckaLabel, fmt.Append(nil, a.name, c.calls)}}
			if flag.kind != ckaToken {
				private = append(private, attribute{ckaToken, boolean(true)})
			}
			d, value := a.inSession(59, func(e *encoder) { a.mechanismOf(e, kind, nil); e.templateOf(size); e.templateOf(private...) })
			if _, made := d.uint64(), d.uint64(); value == ckrOK {
				for _, kind := range []attributeType{size.kind, ckaSign, ckaDecrypt, ckaDerive, ckaExtractable} {
					has, _ := a.attribute(a.session, made, kind)
					flags = append(flags, has...)
				}
			}
			return flags, value
		})
	}
	for _, t := range keytype.All() {
		if t.Family == keytype.RSA {
			generate(t.Name, ckmRSAKeyPairGen, attribute{ckaModulusBits, number(uint64(t.Bits))}, attribute{ckaSign, boolean(true)})
		} else if t.OID != nil {
			generate(t.Name, ckmECKeyPairGen, attribute{ckaECParams, t.OID}, attribute{ckaSign, boolean(true)})
		}
	}
	for _, kind := range allAttributes() {
		for _, set := range []bool{false, true} {
			if kind.encoding() == encodingBool {
				generate(fmt.Sprintf("attribute %#x is %v", kind, set), ckmECKeyPairGen, p256(c.new.T), attribute{kind, boolean(set)})
			}
		}
	}
}

func (c *comparison) mechanismInfos() {
	listed := c.old.must(7, "ufu", func(e *encoder) { e.uint64(onlySlot); e.uint32(1000) })
	listed.byte()
	for range listed.uint32() { // the entry that excuses a longer list must not excuse a missing mechanism
		if kind := listed.uint64(); !slices.Contains(mechanismList(), kind) {
			c.tally.Add("C_GetMechanismList", "a mechanism is missing", fmt.Sprintf("%#x", kind))
		}
	}
	for _, kind := range mechanismList() {
		c.compare("C_GetMechanismInfo", fmt.Sprintf("%#x", kind), func(a *comparedAgent) ([]byte, returnValue) {
			d, value := a.try(8, "uu", func(e *encoder) { e.uint64(onlySlot); e.uint64(kind) })
			return d.rest, value
		})
	}
}

// function calls a function with the slot or session, and the simplest values that its signature allows.
func (c *comparison) function(number uint32) {
	f := calls[number]
	c.compare(f.name, "the simplest call", func(a *comparedAgent) ([]byte, returnValue) {
		next := a.session
		if number <= 10 || f.name == "C_CloseAllSessions" {
			next = onlySlot
		} else if f.name == "C_WaitForSlotEvent" {
			next = ckfDontBlock
		}
		d, value := a.try(number, f.request, func(e *encoder) {
			for _, kind := range strings.NewReplacer("ay", "a", "aA", "A", "fA", "A", "fu", "f", "fy", "f").Replace(f.request) {
				switch kind {
				case 'u':
					e.uint64(next)
					next = 0 // the handle of no object
				case 'y':
					e.byte(0)
				case 'a':
					e.given(nil)
				case 'A':
					e.templateOf()
				case 'f':
					e.uint32(64)
				case 'M':
					a.mechanismOf(e, ckmSHA256, nil)
				}
			}
		})
		if f.name == "C_GenerateRandom" {
			clear(d.rest)
		}
		return d.rest, value
	})
}
