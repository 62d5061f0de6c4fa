package cli

import (
	"crypto/tls"
	"io"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// If another program answers at a node's address, the node may share that program's port.
func TestHintAboutAnotherProgramsPort(t *testing.T) {
	for _, test := range []struct {
		why  error
		hint string
	}{
		{syscall.ECONNREFUSED, "check NODECTL_ADDR"},
		{syscall.ECONNREFUSED, "current cluster file"},
		{&net.OpError{Op: "dial", Err: os.NewSyscallError("connect", syscall.EACCES)}, "sudo"},
		{syscall.ECONNRESET, "APIListen"},
		{io.EOF, "APIListen"},
		{tls.RecordHeaderError{Msg: "not TLS"}, "APIListen"},
	} {
		if hint := new(App).HintFor(&client.UnreachableError{Tries: []error{test.why}}); !strings.Contains(hint, test.hint) {
			t.Errorf("%v: %s", test.why, hint)
		}
	}
}

func TestHintAboutAnOlderNode(t *testing.T) {
	for cause, want := range map[api.Cause]bool{api.CauseUnknownRoute: true, "": false} {
		hint := new(App).HintFor(&api.Error{Code: api.CodeNotFound, Cause: cause, Hint: "the node's hint"})
		if strings.Contains(hint, "upgrade it") != want {
			t.Errorf("cause %q: %s", cause, hint)
		}
	}
}
