package api_test

import (
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/fsm"
)

func TestARoleIsFoundByItsMount(t *testing.T) {
	inCluster(t, 1, func(t *testing.T, f *loginFixture) {
		west := testissuer.New("ES256") // with the same iss, as two Kubernetes clusters have by default
		both := f.role("shop", "")
		both.Name, both.Login.Keys = "k8s-west-shop", append(both.Login.Keys, west.SPKI())
		both.Fingerprint = both.Login.Fingerprint()
		shop := f.role("shop", "")
		f.commit(shop, both, f.role("ci", ""), f.role("ci-shop", ""), f.role("ci-a_b.c", ""))
		login := func(mount, role, jwt string) answer {
			return f.ask(f.Leader(), "POST", "auth/"+mount+"/login", "", fmt.Sprintf(`{"role":%q,"jwt":%q}`, role, jwt))
		}
		ofWest := west.Sign(testissuer.ClaimsOf("shop"))
		login("k8s/west", "shop", f.jwt("shop")).want(200, `"role":"shop"`)
		login("k8s/West", "shop", ofWest).want(200, `"role":"k8s-west-shop"`)
		login("east", "shop", ofWest).want(403, unverified)
		login("ci", "shop", ofWest).want(403, unverified)
		login("ci", "shop", f.jwt("ci-shop")).want(200, `"role":"ci-shop"`)
		login("ci", "a_b.c", f.jwt("ci-a_b.c")).want(200, `"role":"ci-a_b.c"`)
		login("ci", "", f.jwt("ci")).want(200, `"role":"ci"`)
		login("ci", "other", f.jwt("ci")).want(403, unverified)
		login("east", "", f.jwt("shop")).want(403, unverified)
		f.commit(&fsm.ClientSet{Fingerprint: shop.Fingerprint, ValidFor: 1})
		login("k8s/west", "shop", f.jwt("shop")).want(200, `"role":"k8s-west-shop"`)
	})
}
