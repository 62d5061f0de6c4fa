package transit_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

func TestAShownVersionIsUsed(t *testing.T) {
	t.Parallel()
	s := serve(t)
	backend := custodian.Recorded(custodian.FromClient(s.cluster.Client()), func(custodian.Use) {})
	s.Handler = transit.New(transit.Config{Custodian: backend})
	elsewhere := custodian.FromClient(s.cluster.Client())
	s.must("PUT db/keys/k", object("type", "ecdsa-p256"))
	sign := func() float64 { return s.must("PUT db/sign/k", object("input", b64("a")))["key_version"].(float64) }
	for way, show := range map[string]func(){
		"read":                      func() { s.must("GET db/keys/k", "") },
		"rotate":                    func() { s.must("PUT db/keys/k/rotate", "") },
		"another protocol's lookup": func() { backend.Key(t.Context(), "db/k") },
		"another protocol's list": func() {
			for range backend.Keys(t.Context(), "db/") {
			}
		},
	} {
		sign() // fills the cache
		var others sync.WaitGroup
		for range 4 {
			others.Go(func() { s.ask("PUT db/sign/k", object("input", b64("a"))) })
		}
		key, err := elsewhere.RotateKey(t.Context(), "db/k")
		noError(t, err)
		show()
		others.Wait()
		if used := sign(); used < float64(key.Newest) {
			t.Errorf("%s showed version %d, but the agent signed with %v", way, key.Newest, used)
		}
	}
}

func TestANodeThatMissedARotationDoesNotChooseTheVersion(t *testing.T) {
	t.Parallel()
	cluster := nodetest.Start(t, 3)
	remote := cluster.Client()
	s := &served{t, transit.New(transit.Config{Custodian: custodian.FromClient(remote)}), cluster}
	s.must("PUT db/keys/k", "")
	lagging, plaintext := cluster.Follower(), object("plaintext", b64("a"))
	cluster.Eventually("the follower has the key", func() bool {
		_, err := lagging.Client().KeyShow(t.Context(), api.KeyQuery{Key: "db/k"})
		return err == nil
	})
	old := s.must("PUT db/encrypt/k", plaintext)["ciphertext"]
	for _, m := range cluster.Members {
		cluster.Network.Partition(lagging.Host, m.Host)
	}
	remote.Prefer(cluster.Leader().Addr())
	s.must("PUT db/keys/k/rotate", "")
	for route, body := range map[string]string{
		"encrypt/k": `{"batch_input": [` + plaintext + "," + plaintext + "]}", "datakey/wrapped/k": "",
		"rewrap/k": object("ciphertext", old),
	} {
		remote.Prefer(lagging.Addr())
		if got := fmt.Sprint(s.must("PUT db/"+route, body)); strings.Contains(got, ":v1:") || !strings.Contains(got, ":v2:") {
			t.Errorf("%s: %s", route, got)
		}
	}
}

// repaired is a custodian whose cluster can be exchanged for one that is missing a version.
type repaired struct{ custodian.Custodian }

func TestAnAgentAcceptsThatARepairLostAVersion(t *testing.T) {
	t.Parallel()
	s, restored := serve(t), serve(t)
	backend := &repaired{custodian.FromClient(s.cluster.Client())}
	s.Handler = transit.New(transit.Config{Custodian: backend})
	s.must("PUT db/keys/k", "")
	s.must("PUT db/keys/k/rotate", "")
	restored.must("PUT db/keys/k", "")
	backend.Custodian = custodian.FromClient(restored.cluster.Client())
	if got := s.must("PUT db/encrypt/k", object("plaintext", b64("a"))); got["key_version"] != 1.0 {
		t.Errorf("encrypted: %v", got)
	}
}

// restoredHost is a custodian whose nodes choose version 1, as they do if the host program's backup has no later one.
type restoredHost struct{ custodian.Custodian }

func (r restoredHost) Encrypt(ctx context.Context, ref string, plain, additional []byte) (api.EncryptResponse, error) {
	if !strings.Contains(ref, "@") {
		ref += "@1"
	}
	return r.Custodian.Encrypt(ctx, ref, plain, additional)
}

func TestAnAgentAcceptsADeliberateChoiceOfAnOlderVersion(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.Handler = transit.New(transit.Config{Custodian: restoredHost{custodian.FromClient(s.cluster.Client())}})
	s.must("PUT db/keys/k", "")
	s.must("PUT db/keys/k/rotate", "")
	if got := s.must("PUT db/encrypt/k", object("plaintext", b64("a"))); got["key_version"] != 1.0 {
		t.Errorf("encrypted under a version that will be lost: %v", got)
	}
}
