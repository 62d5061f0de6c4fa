package draft

import (
	"reflect"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func fullRequests() (*ClusterChange, *Replacement) {
	hosts := api.RekeyHosts{Writer: "a", Checker: "b"}
	people := []api.EscrowPerson{{Name: "alice", Recipient: "age1a", Node: "a"}, {Name: "bob", Recipient: "age1b"}}
	source := &DKEKSource{
		KCV: "AB", Escrow: []byte{1, 2}, With: []string{"alice", "bob"},
		At: []api.ImportPart{{Node: "a", Files: 2}, {Node: "b", Files: 1}},
	}
	change := &ClusterChange{
		Add: []string{"d"}, Remove: []string{"c"}, Threshold: 2, DKEK: source, Rekey: true,
		Hosts: hosts, Escrow: people, EscrowThreshold: 2,
	}
	return change, &Replacement{Node: "c", With: "d", Stolen: true, Hosts: hosts, Escrow: people, EscrowThreshold: 2}
}

// The expected texts are those that release 0.6.0 computes.
func TestIntentionsAreAsReleased(t *testing.T) {
	change, replacement := fullRequests()
	for _, c := range []struct{ got, want string }{
		{change.intention(), "change the cluster (options c64a8540864ae0e3)"},
		{ClusterChange{Threshold: 2}.intention(), "change the cluster (options 91e60019c73311c8)"},
		{replacement.intention(), "replace the stolen node c (options c352530e)"},
		{Replacement{Node: "c", With: "d"}.intention(), "replace node c (options 7dbce4f8)"},
	} {
		if c.got != c.want {
			t.Errorf("got %q, want %q", c.got, c.want)
		}
	}
}

// A new field must become part of the intention, or be listed here as one that a repeated command may change.
func TestEveryFieldOfARequestAffectsItsIntention(t *testing.T) {
	exempt := []string{
		"Reason", "NotLost", "Expires", "EscrowPath",
		"AcceptLoss", "AcceptOutage", "NoCompare", // canResume compares these with the previous plan's steps
	}
	change, replacement := fullRequests()
	change.Holders = []string{"a"}
	for _, request := range []interface{ intention() string }{change, replacement} {
		original := request.intention()
		var alter func(v reflect.Value, path string)
		alter = func(v reflect.Value, path string) {
			saved := reflect.ValueOf(v.Interface())
			switch {
			case v.Kind() == reflect.Struct:
				for field, value := range v.Fields() {
					if !slices.Contains(exempt, field.Name) {
						alter(value, path+"."+field.Name)
					}
				}
				return
			case v.Kind() == reflect.Pointer && !v.IsNil():
				alter(v.Elem(), path)
				return
			case v.Kind() == reflect.Slice && v.Len() > 0:
				alter(v.Index(0), path)
				return
			case v.Kind() == reflect.Bool:
				v.SetBool(!v.Bool())
			default:
				v.SetZero()
			}
			if request.intention() == original {
				t.Errorf("%T%s does not affect the intention, or fullRequests does not set it", request, path)
			}
			v.Set(saved)
		}
		alter(reflect.ValueOf(request), "")
	}
}
