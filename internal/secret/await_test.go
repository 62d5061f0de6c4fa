package secret_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// If nobody writes to a source, or the data does not end, the source waits as long as
// the context allows, and no longer.
func TestSourcesThatNobodyFeeds(t *testing.T) {
	pipe := filepath.Join(t.TempDir(), "pipe")
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	defer writer.Close()
	for _, text := range []string{"file:" + pipe, fmt.Sprintf("fd:%d", reader.Fd())} {
		source, err := secret.ParseSource(text, "PIN")
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		if _, err := source(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("%s: %v", text, err)
		}
		cancel()
	}
}

func TestWhatComesTooLateIsWiped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		late, raw := secret.Take([]byte("648219")), []byte("648219")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if b, err := secret.Await(ctx, func() (*secret.Bytes, error) { time.Sleep(time.Minute); return late, nil }); b != nil ||
			!errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, %v", b, err)
		}
		if b, err := secret.Await(ctx, func() ([]byte, error) { return raw, nil }); b != nil || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("after the end: %v, %v", b, err)
		}
		virtualtime.Sleep(time.Hour)
		if late.Len() != 0 {
			t.Error("a secret that came too late is still there")
		}
	})
}
