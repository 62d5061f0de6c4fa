//go:build pkcs11

package pcsc

import (
	"context"
	"encoding/json"
	"errors"
	"testing"
)

// cancellingConn lists one occupied reader, and cancels the search when its card is queried.
type cancellingConn struct {
	serviceConn
	cancel context.CancelFunc
}

func (c cancellingConn) Call(ctx context.Context, request []byte) ([]byte, error) {
	if request[0] != requestList {
		c.cancel()
		return nil, ctx.Err()
	}
	list, err := json.Marshal([]readerState{{Name: "cancelled reader", Occupied: true}})
	return append([]byte{responseOK}, list...), err
}

func TestCancelledSearchCachesNoIdentity(t *testing.T) {
	t.Cleanup(Forget)
	for range 2 {
		ctx, cancel := context.WithCancel(t.Context())
		_, err := newCard(Options{Serial: "wanted"}, cancellingConn{cancel: cancel}).searchOnce(ctx)
		cancel()
		if !errors.Is(err, context.Canceled) {
			t.Fatalf("got %v, want context.Canceled", err)
		}
	}
}
