package relay

import (
	"context"
	"crypto"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
)

func TestBytesLeaveTheRelayOnlyWhenTheAgentAsks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, reads, got := newRig(t), 0, ""
		ctx := tobesigned.WithSource(t.Context(), func() []byte { reads++; return []byte("message") })
		if _, err := r.Sign(ctx, "app/a", make([]byte, 32), crypto.SHA256); err != nil || reads != 0 {
			t.Fatalf("without a rule: %v, and the bytes were sent %d times", err, reads)
		}
		r.cluster.set(func(ctx context.Context) error {
			got = string(tobesigned.FromContext(ctx)) + string(tobesigned.FromContext(ctx))
			return nil
		})
		if _, err := r.Sign(ctx, "app/a", make([]byte, 32), crypto.SHA256); err != nil || reads != 1 || got != "messagemessage" {
			t.Fatalf("%v: the bytes were sent %d times, and the agent got %q", err, reads, got)
		}
	})
}

func TestAnOlderRelayIsServedWithoutBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, got := newRig(t), []byte("not asked for")
		r.cluster.set(func(ctx context.Context) error { got = tobesigned.FromContext(ctx); return nil })
		conn, err := r.connect(t.Context(), DefaultReconnectTimeout)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		how, _ := schemeOf(crypto.SHA256)
		err = (&sender{conn: conn}).write(request{Version: version, Method: methodSign, Key: "app/a", Data: make([]byte, 32), Scheme: how})
		var a response
		for err == nil && !a.Done {
			err = receive(conn, &a)
		}
		if err != nil || a.Error != nil || got != nil {
			t.Errorf("%v, %v, and the agent got %q", err, a.Error, got)
		}
	})
}
