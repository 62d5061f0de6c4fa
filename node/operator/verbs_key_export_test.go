package operator_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// The node answers with the export of another key, and says that it needs no approvals.
func TestAKeyExportWithoutApprovalsIsChecked(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.Start(t, 1)
		config := c.OperatorConfig(0)
		_, err := config.Client.KeyCreate(ctx, api.KeyCreateRequest{Name: "other", Type: "aes-256"})
		if err != nil {
			t.Fatal(err)
		}
		lie, err := config.Client.KeyExport(ctx, api.KeyExportRequest{Key: "other"})
		if err != nil {
			t.Fatal(err)
		}
		lie.Needed = 0
		s := session.New(config.Client, config.Cluster, "", time.Minute, session.User{Key: config.Signer})
		err = verbs.OpenKeyExportForTest(ctx, verbs.NewInteractive(s), "wanted", lie)
		if err == nil || !strings.Contains(err.Error(), "the node proposed to export other@1") {
			t.Error(err)
		}
	})
}
