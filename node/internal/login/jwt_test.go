package login

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/issuerkeys"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func bindingOf(i *testissuer.Issuer, claim, value string) *fsm.LoginBinding {
	return &fsm.LoginBinding{Issuer: testissuer.Name, Audience: testissuer.Audience,
		Claims: map[string]string{claim: value}, Keys: [][]byte{i.SPKI()}}
}

func check(t *testing.T, binding *fsm.LoginBinding, token string, now time.Time) error {
	signed, err := parseJWT(token)
	if err != nil {
		return err
	}
	payload, err := New(nil, JWKS{}).verifySignature(t.Context(), binding, signed)
	if err == nil {
		_, err = checkClaims(binding, payload, now)
	}
	return err
}

// wantError wants no error if words is empty.
func wantError(t *testing.T, what string, err error, words string) {
	t.Helper()
	if (err == nil) != (words == "") || err != nil && !strings.Contains(err.Error(), words) {
		t.Errorf("%s: %v, want %q", what, err, words)
	}
}

func TestOnlyTheIssuersSignatureCounts(t *testing.T) {
	encode, stranger := base64.RawURLEncoding.EncodeToString, testissuer.New("ES256")
	for _, algorithm := range []string{"RS256", "PS256", "ES256", "ES384", "EdDSA"} {
		i := testissuer.New(algorithm)
		good, other := i.Sign(testissuer.ClaimsOf("app")), strings.Split(i.Sign(testissuer.ClaimsOf("other")), ".")
		claims := strings.Split(good, ".")[1]
		payload, _ := base64.RawURLEncoding.DecodeString(claims)
		symmetric, mac := encode([]byte(`{"alg":"HS256"}`))+"."+claims, hmac.New(sha256.New, i.PEM())
		mac.Write([]byte(symmetric))
		binding := bindingOf(i, "sub", "app")
		binding.Keys = [][]byte{testissuer.New("EdDSA").SPKI(), i.SPKI()}
		for _, row := range [][3]string{
			{"good", good, ""},
			{"none", encode([]byte(`{"alg":"none"}`)) + "." + claims + ".", "not a JWT"},
			{"the public key as a secret", symmetric + "." + encode(mac.Sum(nil)), "not a JWT"},
			{"other claims", other[0] + "." + claims + "." + other[2], "cannot verify"},
			{"no signature", other[0] + "." + claims + ".", "cannot verify"},
			{"its own key", stranger.SignRaw(`{"alg":"ES256","jwk":`+stranger.JWK()+`}`, string(payload)), "cannot verify"},
			{"critical header", i.SignRaw(`{"alg":"`+algorithm+`","crit":["x"],"x":1}`, string(payload)), "cannot verify"},
			{"repeated claim", i.SignRaw(`{"alg":"`+algorithm+`"}`, `{"sub":"x",`+string(payload[1:])), "malformed"},
			{"long", good + strings.Repeat(" ", maxJWTSize), "longer than"},
		} {
			wantError(t, algorithm+": "+row[0], check(t, binding, row[1], time.Now()), row[2])
		}
	}
}

func TestFewKeysOfALargeSetAreTried(t *testing.T) {
	i := testissuer.New("EdDSA")
	others := strings.Repeat(testissuer.New("EdDSA").JWK()+",", fsm.MaxLoginKeys)
	keys, _, _ := issuerkeys.ParseSet([]byte(`{"keys":[` + others + i.JWK() + `]}`))
	for token, refusal := range map[string]string{i.Sign(nil): "", i.SignRaw(`{"alg":"EdDSA"}`, "{}"): "cannot verify"} {
		signed, _ := parseJWT(token)
		_, err := New(nil, JWKS{}).verifyWith(t.Context(), keys, signed)
		wantError(t, "with and without kid", err, refusal)
	}
}

func TestClaimsMustMeetTheBinding(t *testing.T) {
	type c = testissuer.Claims
	i, now := testissuer.New("ES256"), time.Now().Unix()
	pod := c{"aud": []string{"api", testissuer.Audience}, "nbf": now, "sub": "system:serviceaccount:shop:cart",
		"kubernetes.io": c{"namespace": "shop", "serviceaccount": c{"name": "cart"}, "pod": c{"name": "cart-1"}}}
	job := c{"sub": "repo:acme/shop:ref:refs/heads/main", "repository_id": "74", "ref_protected": "true", "jti": "1"}
	for _, row := range []struct {
		claims         c
		bound, refusal string
	}{
		{pod, "sub=system:serviceaccount:shop:cart", ""},
		{pod, "/kubernetes.io/serviceaccount/name=cart", ""},
		{pod, "/kubernetes.io/namespace=bank", `value "shop"`},
		{pod, "/kubernetes.io/namespace/x=shop", "no claim"},
		{pod, `/kubernetes.io/pod={"name":"cart-1"}`, "no claim"},
		{job, "repository_id=74", ""},
		{job, "sub=repo:acme/shop:*", "does not allow"},
		{job, "sub=repo:acme/shop", "does not allow"},
		{job, "environment=prod", "no claim"},
		{job, "Repository_ID=74", "no claim"},
		{c{"a/b~1": true}, "/a~1b~01=true", ""},
		{c{"a/b~1": "<x>"}, "a/b~1=<x>", ""},
		{c{"/a": "x"}, "/a=x", "no claim"},
		{c{"id": int64(1<<53 + 1)}, "id=9007199254740993", ""},
		{c{"id": nil}, "id=null", "no claim"},
		{c{"groups": []string{"x"}}, "groups=x", "no claim"},
		{c{"iss": testissuer.Name + "/"}, "sub=app", "(iss)"},
		{c{"aud": "vault"}, "sub=app", "(aud)"},
		{c{"aud": []string{}}, "sub=app", "(aud)"},
		{c{"exp": nil, "EXP": now}, "sub=app", "no expiry"},
		{c{"exp": "never"}, "sub=app", "malformed"},
		{c{"exp": now - 59, "nbf": now + 60, "iat": now + 60}, "sub=app", ""},
		{c{"exp": now - 60}, "sub=app", "expired at"},
		{c{"nbf": now + 61}, "sub=app", "not valid yet"},
		{c{"iat": now + 61}, "sub=app", "not valid yet"},
	} {
		claims := testissuer.ClaimsOf("app")
		claims["iat"], claims["0"] = now, "also bound"
		maps.Copy(claims, row.claims)
		name, value, _ := strings.Cut(row.bound, "=")
		binding := bindingOf(i, name, value)
		binding.Claims["0"] = "also bound"
		wantError(t, fmt.Sprint(row), check(t, binding, i.Sign(claims), time.Unix(now, 0)), row.refusal)
	}
}

func FuzzJWT(f *testing.F) {
	i := testissuer.New("EdDSA")
	f.Add(`{"alg":"EdDSA"}`, `{"iss":"https://issuer.test","aud":"keycustodian","exp":9,"a":{"b":"c"}}`, "/a/b")
	f.Fuzz(func(t *testing.T, header, payload, name string) {
		token, now := i.SignRaw(header, payload), time.Unix(0, 0)
		if err := check(t, bindingOf(i, name, "c"), token, now); err != nil && !local.IsStateRefusal(err) {
			t.Fatal(err)
		}
		if check(t, bindingOf(testissuer.New("EdDSA"), name, "c"), token, now) == nil {
			t.Fatal("another issuer's JWT is accepted")
		}
	})
}
