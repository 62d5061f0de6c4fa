package keys_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// countingCluster has the AES key k, and counts each encryption as 2^20.
type countingCluster struct{ *clustertest.Fixture }

func startCounting(t *testing.T, members int, options nodetest.Options) countingCluster {
	f := clustertest.Start(t, members, options)
	f.Create(f.Leader(), "k", hsm.AES256)
	for _, m := range f.Members {
		keys.SampleAllEncryptionsForTest(clustertest.KeysOf(m.Node))
	}
	return countingCluster{f}
}

// encryptQuarter uses a quarter of the encryptions that a version is permitted, and lets the nodes react.
func (c countingCluster) encryptQuarter(m *nodetest.Member, ref string) {
	c.T.Helper()
	request := api.EncryptRequest{Key: ref, Items: slices.Repeat([]api.Item{{Input: []byte("x")}}, 512)}
	for range 2 {
		var response api.EncryptResponse
		clustertest.Call(c.Cluster, m, api.KeyEncrypt, request, &response)
		if len(response.Results) != 512 || response.Results[511].Error != nil {
			c.T.Fatalf("%d results, of which the last is %+v", len(response.Results), response.Results[len(response.Results)-1])
		}
	}
	time.Sleep(35 * time.Second)
}

func (c countingCluster) want(newest uint32, firstCount uint64, warning string) {
	c.T.Helper()
	var key api.Key
	clustertest.Call(c.Cluster, c.Leader(), api.KeyShow, api.KeyQuery{Key: "k"}, &key)
	if key.Newest != newest || key.Versions[0].Encryptions != firstCount {
		c.T.Errorf("the newest version is %d, and the first has %d encryptions; want %d and %d",
			key.Newest, key.Versions[0].Encryptions, newest, firstCount)
	}
	if _, got := clustertest.StatusOn(c.Cluster, c.Leader(), api.TopicRotation); !strings.Contains(got, warning) || (warning == "") != (got == "") {
		c.T.Errorf("the status warns %q, want %q", got, warning)
	}
}

func TestTheEncryptionsOfAllNodesLeadToARotation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCounting(t, 3, nodetest.Options{})
		c.want(1, 0, "")
		c.encryptQuarter(c.Members[0], "k")
		c.want(1, 1<<30, "k@1 (25%)")
		c.RestartReady(c.Members[0])
		c.encryptQuarter(c.Members[1], "k")
		c.want(2, 1<<31, "")
	})
}

func TestACallerWithAFixedVersionIsWarnedOfAndThenRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCounting(t, 1, nodetest.Options{})
		m, app, ctx := c.Leader(), c.Client(), t.Context()
		c.encryptQuarter(m, "k@1")
		c.encryptQuarter(m, "k@1")
		virtualtime.Sleep(time.Hour)
		c.want(2, 1<<31, "")
		c.encryptQuarter(m, "k@1")
		c.want(2, 3<<30, "k@1 (75%)")
		c.encryptQuarter(m, "k@1")
		_, err := app.Encrypt(ctx, "k@1", nil, nil)
		wantErrorWith(t, err, "encrypt with version 2")
		_, err = app.Encrypt(ctx, "k", nil, nil)
		clustertest.Must(t, err)
	})
}

func TestAKeyWithARuleIsNotRotatedAndStopsEncrypting(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCounting(t, 1, nodetest.Options{})
		m, app, ctx := c.Leader(), c.Client(), t.Context()
		sealed, err := app.Encrypt(ctx, "k", []byte("first"), nil)
		clustertest.Must(t, err)
		rule, err := clustertest.OpenKeyRule(ctx, m.Node, "k", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(rule.ID, 1)
		for range 4 {
			c.encryptQuarter(m, "k")
		}
		c.want(1, 1<<32, "k@1 (100%)")
		_, err = app.Encrypt(ctx, "k", nil, nil)
		wantErrorWith(t, err, "run nodectl key rotate k")

		_, err = app.Decrypt(ctx, "k", sealed.Ciphertext, nil)
		c.Approve(clustertest.PendingCeremony(c.Cluster, err), 1)
		if plaintext, err := app.Decrypt(ctx, "k", sealed.Ciphertext, nil); string(plaintext) != "first" {
			t.Errorf("decrypted %q: %v", plaintext, err)
		}
	})
}

// The nodes of the previous release would stop at a count in the log.
func TestEncryptionsAreLimitedButNotCommittedBeforeTheUpgrade(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startCounting(t, 1, heldAt(fsm.EncryptionCountsSince-1))
		for range 4 {
			c.encryptQuarter(c.Leader(), "k")
		}
		c.want(1, 0, "")
		_, err := c.Client().Encrypt(t.Context(), "k", nil, nil)
		wantErrorWith(t, err, "run nodectl key rotate k")
	})
}
