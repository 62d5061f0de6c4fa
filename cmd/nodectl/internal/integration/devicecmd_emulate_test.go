package integration_test

import (
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

// overheard is the output of a command while it runs.
type overheard struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (h *overheard) Write(p []byte) (int, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.text.Write(p)
}

func (h *overheard) String() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.text.String()
}

// emulate starts device emulate for the reader at this address. ended receives its exit code.
func emulate(ctx context.Context, reader net.Listener, more ...string) (said *overheard, ended <-chan int) {
	said, code := &overheard{}, make(chan int, 1)
	_, port, _ := net.SplitHostPort(reader.Addr().String())
	args := append([]string{"device", "emulate", "--port", port}, more...)
	go func() {
		code <- run(ctx, args, cli.Streams{In: strings.NewReader(""), Out: said, Err: said}, func(string) string { return "" })
	}()
	return said, code
}

// inserted waits for a card, and asks for its answer to reset, as pcscd does.
func inserted(t *testing.T, reader net.Listener) net.Conn {
	t.Helper()
	reader.(*net.TCPListener).SetDeadline(time.Now().Add(proctest.SettleTime))
	conn, err := reader.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(proctest.SettleTime))
	atr := make([]byte, 2+24)
	if _, err := conn.Write([]byte{0, 1, 1, 0, 1, 4}); err != nil { // power on, and ask for the answer to reset
		t.Fatal(err)
	}
	if _, err := io.ReadFull(conn, atr); err != nil || !bytes.HasPrefix(atr, []byte{0, 24, 0x3b, 0xfe}) {
		t.Fatalf("%X, %v", atr, err)
	}
	return conn
}

// A card connects to its reader again when the reader comes back. It ends when it is told to,
// and is the same card the next time.
func TestEmulate(t *testing.T) {
	testtier.Long(t)
	dir := t.TempDir() + "/card"
	reader, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	var serials []string
	for range 2 {
		ctx, cancel := context.WithCancel(t.Context())
		said, ended := emulate(ctx, reader, "--dir", dir, "-o", "json")
		inserted(t, reader).Close()
		inserted(t, reader)
		var second bytes.Buffer
		if code := run(t.Context(), []string{"device", "emulate", "--dir", dir}, cli.Streams{In: strings.NewReader(""), Out: &second, Err: &second},
			func(string) string { return "" }); code != 1 || !strings.Contains(second.String(), "stop the other nodectl device emulate") {
			t.Errorf("a second one ended with %d: %s", code, &second)
		}
		cancel()
		if code := <-ended; code != 0 {
			t.Errorf("exit code %d: %s", code, said)
		}
		_, serial, _ := strings.Cut(said.String(), `"serial": "`)
		serial, _, _ = strings.Cut(serial, `"`)
		serials = append(serials, serial)
		if !strings.Contains(said.String(), "do not store real keys") || !strings.Contains(said.String(), "closed the connection") {
			t.Errorf("it said %s", said)
		}
	}
	if serials[0] != serials[1] || len(serials[0]) != 11 {
		t.Errorf("serials %q", serials)
	}
}

// Without a reader the command says what is missing, and waits for the reader.
func TestEmulateBeforeReader(t *testing.T) {
	reader, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	address := reader.Addr().String()
	reader.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	said, ended := emulate(ctx, reader)
	for deadline := time.Now().Add(proctest.SettleTime); !strings.Contains(said.String(), "is pcscd running"); {
		if time.Now().After(deadline) {
			t.Fatalf("it said %s", said)
		}
		if err := retry.Sleep(ctx, 5*time.Millisecond); err != nil {
			t.Fatal(err)
		}
	}
	if reader, err = net.Listen("tcp", address); err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	inserted(t, reader)
	cancel()
	if code := <-ended; code != 0 {
		t.Errorf("exit code %d: %s", code, said)
	}
}

// A mistake in the file of quirks is named with that file, and a time that no card takes is refused.
func TestEmulateRefuses(t *testing.T) {
	for _, c := range []struct {
		quirks, takes string
		code          int
		want          string
	}{
		{`{"firmwar": "3.2"}`, "0s", 1, "hint: correct that file"},
		{`{"firmware": "x"}`, "0s", 1, "hint: correct that file"},
		{`{}`, "2m", 2, "must be between 0s and 1m"},
	} {
		dir := t.TempDir()
		if err := os.WriteFile(dir+"/quirks.json", []byte(c.quirks), 0o600); err != nil {
			t.Fatal(err)
		}
		var said bytes.Buffer
		args := []string{"device", "emulate", "--dir", dir, "--takes", c.takes}
		code := run(t.Context(), args, cli.Streams{In: strings.NewReader(""), Out: &said, Err: &said}, func(string) string { return "" })
		if code != c.code || !strings.Contains(said.String(), c.want) {
			t.Errorf("%+v: exit code %d: %s", c, code, &said)
		}
	}
}
