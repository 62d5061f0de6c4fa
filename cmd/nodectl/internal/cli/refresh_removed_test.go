package cli

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile/memberstest"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// contact runs an operator's command while the file is recent, and checks the members in the file afterwards.
func (f *sharedFile) contact(want string) {
	f.t.Helper()
	s := f.session("operator")
	f.must(s.Call(f.t.Context(), api.WhoAmI, nil, nil))
	s.RefreshAndClose(f.t.Context())
	if got := memberstest.Names(f.session("operator").Members()); got != want {
		f.t.Fatalf("the file has %q, want %q", got, want)
	}
}

func TestAnOperatorsFileDropsARemovedNodeAtItsNextContact(t *testing.T) {
	f := newSharedFile(t)
	memberstest.Stop(f.a)
	memberstest.SetMembers(5, f.b, f.c, f.x)
	f.contact("b c")

	memberstest.SetMembers(3, f.a) // the removed node is started again
	s := f.session("operator")
	err := s.Call(client.WithMember(t.Context(), f.a.Endpoint), api.WhoAmI, nil, nil)
	if !errors.As(err, new(*client.PinError)) {
		t.Errorf("the removed node is still trusted: %v", err)
	}

	// Signing still needs the operator's acknowledgement, and plans are still compared with the removed node.
	if err := s.TrustStore().Refresh(t.Context()); !errors.Is(err, trust.ErrMemberGone) {
		t.Errorf("the operator could sign: %v", err)
	}
	if got := memberstest.Names(s.TrustStore().Members()); got != "a b c" {
		t.Errorf("plans are compared with %q", got)
	}
	s = f.session("operator")
	gone, err := s.Operator().RefreshMembers(t.Context())
	f.must(errors.Join(err, s.TrustStore().Refresh(t.Context())))
	got := [3]string{
		memberstest.Names(gone), memberstest.Names(s.TrustStore().Members()), memberstest.Names(s.TrustStore().UnacceptedMembers()),
	}
	if want := [3]string{"a", "b c x", "x"}; got != want {
		t.Errorf("the gone, present and new members are %q, want %q", got, want)
	}
}

func TestAClientLearnsOfMembersThatAnOperatorDidNotAdd(t *testing.T) {
	f := newSharedFile(t)
	memberstest.Stop(f.a)
	memberstest.SetMembers(5, f.b, f.c, f.x)
	f.contact("b c")
	s := f.session("client")
	f.must(s.Call(t.Context(), api.WhoAmI, nil, nil))
	s.RefreshAndClose(t.Context())
	if got := memberstest.Names(f.session("client").Members()); got != "b c x" {
		t.Errorf("the file has %q", got)
	}
}

func TestOneNodeCannotMakeAnOperatorDropTheOthers(t *testing.T) {
	f := newSharedFile(t)
	memberstest.SetMembers(4, f.a)
	f.contact("a b c")
	memberstest.Stop(f.b, f.c)
	f.contact("a b c")

	memberstest.SetMembers(5, f.a, f.b, f.c, f.x, f.y) // it invents members, which then agree with it
	memberstest.Stop(f.b, f.c)
	f.command("operator", "a b c x y")
	memberstest.SetMembers(6, f.a, f.x, f.y)
	f.contact("a b c x y")
}

func TestADropDoesNotConfirmAnInventedKey(t *testing.T) {
	f := newSharedFile(t)
	memberstest.SetMembers(4, f.a, f.b, f.c, f.x)
	memberstest.Stop(f.b, f.c)
	f.command("operator", "a b c x")

	f.y.ID = f.x.ID // the real member with that ID has another key
	memberstest.Stop(f.x)
	memberstest.SetMembers(5, f.a, f.b, f.y)
	f.contact("a b x")

	memberstest.Stop(f.b, f.y)
	memberstest.SetMembers(6, f.a, f.x)
	f.contact("a b x")
}
