// Package testissuer issues JSON Web Tokens (JWTs) for tests. It shares no code with the library that verifies them.
//
// Start with [New]. A test either pins the public key ([Issuer.SPKI] or [Issuer.PEM]) or lets nodes fetch it as a JSON
// Web Key (JWK) set. An [Issuer] serves that set both as an http.Handler, for httptest.NewTLSServer, and as an
// in-memory http.RoundTripper.
package testissuer

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/big"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"time"
)

// Name and Audience are the claims iss and aud of [ClaimsOf].
const Name, Audience = "https://issuer.test", "keycustodian"

// Claims is the payload of a JWT.
type Claims map[string]any

// ClaimsOf returns claims for a subject that are valid for ten minutes.
func ClaimsOf(subject string) Claims {
	now := time.Now().Unix()
	return Claims{"iss": Name, "aud": Audience, "sub": subject, "iat": now, "exp": now + 600}
}

// Issuer has one key at a time. Its methods may be called concurrently.
type Issuer struct {
	Unavailable    atomic.Bool  // if set, requests fail with status 503
	HasUnusableKey atomic.Bool  // if set, the JWK set also contains an encryption key
	HasNoKeys      atomic.Bool  // if set, the JWK set is empty
	Fetches        atomic.Int64 // counts the requests received

	algorithm string
	key       atomic.Pointer[key]
}

type key struct {
	crypto.Signer
	id string
}

// New makes an issuer that signs with RS256, PS256, ES256, ES384 or EdDSA.
func New(algorithm string) *Issuer {
	i := &Issuer{algorithm: algorithm}
	i.Rotate()
	return i
}

// Rotate replaces the key.
func (i *Issuer) Rotate() {
	next := &key{id: rand.Text()}
	switch i.algorithm {
	case "RS256", "PS256":
		next.Signer = must(rsa.GenerateKey(rand.Reader, 2048))
	case "ES256":
		next.Signer = must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	case "ES384":
		next.Signer = must(ecdsa.GenerateKey(elliptic.P384(), rand.Reader))
	case "EdDSA":
		seed := make([]byte, ed25519.SeedSize)
		rand.Read(seed)
		next.Signer = ed25519.NewKeyFromSeed(seed)
	default:
		panic("testissuer: unknown algorithm " + i.algorithm)
	}
	i.key.Store(next)
}

// Sign returns a JWT.
func (i *Issuer) Sign(claims Claims) string {
	header := fmt.Sprintf(`{"alg":%q,"kid":%q,"typ":"JWT"}`, i.algorithm, i.key.Load().id)
	return i.SignRaw(header, string(must(json.Marshal(claims))))
}

// SignRaw signs any header and payload with the issuer's own algorithm.
func (i *Issuer) SignRaw(header, payload string) string {
	options := map[string]crypto.SignerOpts{
		"RS256": crypto.SHA256, "ES256": crypto.SHA256, "ES384": crypto.SHA384, "EdDSA": crypto.Hash(0),
		"PS256": &rsa.PSSOptions{Hash: crypto.SHA256, SaltLength: rsa.PSSSaltLengthEqualsHash},
	}[i.algorithm]
	signer, input := i.key.Load().Signer, encode([]byte(header))+"."+encode([]byte(payload))
	signature := must(crypto.SignMessage(signer, rand.Reader, []byte(input), options))
	if _, ok := signer.(*ecdsa.PrivateKey); ok {
		var parts struct{ R, S *big.Int }
		must(asn1.Unmarshal(signature, &parts))
		size := options.HashFunc().Size()
		signature = append(parts.R.FillBytes(make([]byte, size)), parts.S.FillBytes(make([]byte, size))...)
	}
	return input + "." + encode(signature)
}

// SPKI returns the public key as DER SubjectPublicKeyInfo.
func (i *Issuer) SPKI() []byte { return must(x509.MarshalPKIXPublicKey(i.key.Load().Public())) }

// PEM returns the public key as a file.
func (i *Issuer) PEM() []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: i.SPKI()})
}

// JWK returns the public key as a JSON object.
func (i *Issuer) JWK() string {
	key, fields := i.key.Load(), ""
	switch public := key.Public().(type) {
	case *rsa.PublicKey:
		fields = fmt.Sprintf(`"kty":"RSA","e":"AQAB","n":%q`, encode(public.N.Bytes()))
	case *ecdsa.PublicKey:
		point := must(public.Bytes())[1:]
		x, y := encode(point[:len(point)/2]), encode(point[len(point)/2:])
		fields = fmt.Sprintf(`"kty":"EC","crv":%q,"x":%q,"y":%q`, public.Params().Name, x, y)
	case ed25519.PublicKey:
		fields = fmt.Sprintf(`"kty":"OKP","crv":"Ed25519","x":%q`, encode(public))
	}
	return fmt.Sprintf(`{"use":"sig","kid":%q,%s}`, key.id, fields)
}

// JWKS returns the JWK set.
func (i *Issuer) JWKS() []byte {
	if i.HasNoKeys.Load() {
		return []byte(`{"keys":[]}`)
	}
	keys := i.JWK()
	if i.HasUnusableKey.Load() {
		keys += `,{"kid":"unusable","use":"enc"}`
	}
	return []byte(`{"keys":[` + keys + `]}`)
}

// ServeHTTP answers with the discovery document at its path, and elsewhere with the JWK set.
func (i *Issuer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	i.Fetches.Add(1)
	if i.Unavailable.Load() {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	if r.URL.Path == "/.well-known/openid-configuration" {
		fmt.Fprintf(w, `{"issuer":%q,"jwks_uri":"https://%s/keys"}`, Name, r.Host)
		return
	}
	w.Write(i.JWKS())
}

// RoundTrip is ServeHTTP without a network.
func (i *Issuer) RoundTrip(r *http.Request) (*http.Response, error) {
	recorder := httptest.NewRecorder()
	i.ServeHTTP(recorder, r)
	return recorder.Result(), nil
}

func encode(content []byte) string { return base64.RawURLEncoding.EncodeToString(content) }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
