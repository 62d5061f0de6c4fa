package clustercmd

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheAdviceAfterATheftFitsWhatIsLeft(t *testing.T) {
	left := time.Unix(1e9, 0)
	removed := api.DKEK{FormerDevices: []api.FormerDevice{{Name: "c", Left: left}}}
	clients := []api.Client{
		{Name: "app"}, {Name: "ci", Auth: "login"}, {Name: "shop", Auth: "token", AddedAt: left.Add(-time.Hour)},
		{Name: "later", Auth: "token", AddedAt: left.Add(time.Hour)},
	}
	key := func(name, state string, newest uint32) api.Key {
		versions := []api.KeyVersion{{Number: 1, State: state, Older: true}, {Number: 2, State: "enabled"}}
		return api.Key{Name: name, Newest: newest, Versions: versions[:newest]}
	}
	finished := []api.Key{key("finished", "pending deletion", 2), key("deleted", "pending deletion", 1)}
	all := append([]api.Key{key("untouched", "enabled", 1), key("rotated", "disabled", 2)}, finished...)
	for want, given := range map[string]theft{
		`remove .*: ci, shop\nrotate .*: untouched\nre-encrypt .*delete.*: untouched, rotated\n`: {"c", removed, clients, all},

		``:                             {"c", removed, clients[3:], finished},
		`remove .*: ci, shop, later\n`: {"unrecorded", removed, clients, nil},
		`more keys may be.*\n`:         {"c", removed, nil, slices.Repeat(finished, maxListedNames/2)},
	} {
		got := strings.Join(given.nextSteps(), "\n")
		if !regexp.MustCompile(`^.*api-cert-key.*\n` + want + `.*cluster refresh\n.*nodectl audit$`).MatchString(got) {
			t.Errorf("want %s:\n%s", want, got)
		}
	}
}
