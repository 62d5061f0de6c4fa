package client_test

import (
	"errors"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile/memberstest"
)

// application is a program with a cluster file that has a, b and c.
type application struct {
	t                *testing.T
	path             string
	a, b, c, x, y, z *memberstest.Node
}

func newApplication(t *testing.T) *application {
	t.Parallel()
	node := func(name string) *memberstest.Node { return memberstest.Start(t, name) }
	p := &application{t, filepath.Join(t.TempDir(), "cluster.json"), node("a"), node("b"), node("c"), node("x"), node("y"), node("z")}
	p.store(memberstest.SetMembers(3, p.a, p.b, p.c))
	return p
}

func (p *application) store(list api.Cluster) {
	if err := (&client.ClusterFile{Format: client.ClusterFormat, Cluster: list}).Write(p.path); err != nil {
		p.t.Fatal(err)
	}
}

func (p *application) start(addresses ...string) *client.Client {
	file, err := client.ReadClusterFile(p.path)
	if err != nil {
		p.t.Fatal(err)
	}
	config := file.Config(newKey(p.t))
	if config.File = p.path; addresses != nil {
		config.Addresses = addresses
	}
	return dial(p.t, config)
}

// run starts the program for one request, and checks what its next start knows.
func (p *application) run(confirmed, unconfirmed string, addresses ...string) *client.Client {
	p.t.Helper()
	c := p.start(addresses...)
	if _, err := c.Do(p.t.Context(), api.WhoAmI, nil, nil); err != nil {
		p.t.Fatal(err)
	}
	c.Close()
	pins := p.start().Pins()
	if got, others := memberstest.Names(pins.Confirmed()), memberstest.Names(pins.Unconfirmed); got != confirmed || others != unconfirmed {
		p.t.Fatalf("confirmed %q and unconfirmed %q, want %q and %q", got, others, confirmed, unconfirmed)
	}
	return c
}

func TestAFileFollowsTheReplacementOfAllNodes(t *testing.T) {
	p := newApplication(t)
	memberstest.Stop(p.a)
	memberstest.SetMembers(5, p.b, p.c, p.x)
	p.run("b c x", "")
	memberstest.Stop(p.b)
	memberstest.SetMembers(7, p.c, p.x, p.y)
	p.run("c x y", "")
	memberstest.Stop(p.c)
	memberstest.SetMembers(9, p.x, p.y, p.z)
	p.run("x y z", "")
	p.a.SetList(api.Cluster{})
	if _, err := p.start(p.a.Address).Do(t.Context(), api.WhoAmI, nil, nil); !errors.As(err, new(*client.PinError)) {
		t.Errorf("a removed node is trusted: %v", err)
	}
}

func TestOneKnownMemberIsEnoughToReachTheNewOnes(t *testing.T) {
	p := newApplication(t)
	memberstest.Stop(p.a, p.b)
	memberstest.SetMembers(7, p.c, p.x, p.y)
	if warning := p.run("a b c", "x y").Pins().Warning; warning == nil || !strings.Contains(warning.Error(), p.a.Fingerprint[:12]) {
		t.Errorf("the warning is %v", warning)
	}
	memberstest.Stop(p.c)
	memberstest.SetMembers(9, p.x, p.y, p.z)
	p.run("a b c", "x y z")
	p.store(memberstest.SetMembers(10, p.y, p.z)) // a person replaces the file
	p.run("y z", "")
}

func TestOneNodeCannotDropTheOthers(t *testing.T) {
	p := newApplication(t)
	memberstest.SetMembers(100, p.a)
	p.run("a b c", "")
	for _, down := range [][]*memberstest.Node{nil, {p.c}} {
		memberstest.Stop(down...)
		if list, err := p.start().Refresh(t.Context()); err != nil || len(list.Members) != 3 {
			t.Errorf("with %d down, Refresh returns %v, %v", len(down), list, err)
		}
	}
	memberstest.Stop(p.b)
	p.run("a b c", "")

	memberstest.SetMembers(101, p.a, p.b, p.c, p.x, p.y, p.z) // it invents members, which then agree with it
	memberstest.Stop(p.b, p.c)
	p.run("a b c", "x y z")
	memberstest.SetMembers(102, p.a, p.x, p.y, p.z)
	p.run("a b c", "x y z")

	memberstest.SetMembers(4, p.b, p.c) // its high count does not keep the others from removing it
	memberstest.SetMembers(103, p.a, p.x, p.y, p.z)
	p.run("b c", "")
}

// byName returns another address of the same node.
func byName(n *memberstest.Node) string {
	_, port, _ := net.SplitHostPort(n.Address)
	return "localhost:" + port
}

func TestANodeHasOneVoteAtAllItsAddresses(t *testing.T) {
	p := newApplication(t)
	memberstest.Stop(p.b, p.c)
	memberstest.SetMembers(4, p.a)
	p.run("a b c", "", p.a.Address, byName(p.a))
}

func TestOneNodeCannotMoveTheOthers(t *testing.T) {
	p := newApplication(t)
	list := memberstest.SetMembers(4, p.a, p.b, p.c)
	list.Members[1].Address, list.Members[2].Address = p.x.Address, p.y.Address
	p.a.SetList(list)
	memberstest.Stop(p.c)
	if got := p.run("a b c", "").Addresses(); !slices.Equal(got, []string{p.a.Address, p.b.Address, p.c.Address}) {
		t.Errorf("the addresses are %v", got)
	}
}

func TestEntriesThatCannotBeUsedAreNotStored(t *testing.T) {
	p := newApplication(t)
	list := memberstest.SetMembers(4, p.a, p.x, p.y, p.z)
	list.Members[1].Address, list.Members[2].Name = "no port", strings.Repeat("y", 1<<20)
	p.a.SetList(list)
	memberstest.Stop(p.b, p.c)
	p.run("a b c", "z")
}

func TestAddressesThatTheUserChoseStay(t *testing.T) {
	p := newApplication(t)
	list := memberstest.SetMembers(5, p.b, p.c, p.x)
	if got := p.run("b c x", "", p.b.Address).Addresses(); !slices.Equal(got, []string{p.b.Address}) {
		t.Errorf("given in the Config: the addresses are %v", got)
	}
	list.Members[0].Address, list.Members[1].Address = byName(p.b), byName(p.c)
	p.store(list)
	memberstest.SetMembers(7, p.b, p.c, p.y)
	if got := p.run("b c y", "").Addresses(); !slices.Equal(got, []string{byName(p.b), byName(p.c), p.y.Address}) {
		t.Errorf("written into the file: the addresses are %v", got)
	}
}

func TestAProgramKeepsAskingItsNearestNodeFirst(t *testing.T) {
	p := newApplication(t)
	config := (&client.ClusterFile{Cluster: memberstest.SetMembers(3, p.a, p.b, p.c)}).Config(newKey(t))
	slices.Reverse(config.Addresses)
	c := dial(t, config)
	memberstest.SetMembers(5, p.x, p.b, p.c)
	if _, err := c.Do(t.Context(), api.WhoAmI, nil, nil); err != nil {
		t.Fatal(err)
	}
	c.AwaitRefresh()
	if got, want := c.Addresses(), []string{p.c.Address, p.b.Address, p.x.Address}; !slices.Equal(got, want) {
		t.Errorf("the addresses are %v, want %v", got, want)
	}
}

// One node answers without a majority, and the others hang.
func TestAnOutageHardlyDelaysTheEndOfAProgram(t *testing.T) {
	p := newApplication(t)
	for announced, limit := range map[string]time.Duration{"1.2": 0, "1.4": time.Second} { // the file has 1.3
		synctest.Test(t, func(t *testing.T) {
			c := p.start()
			c.SetAliveTimeout(time.Minute, time.Minute)
			c.SetTransport(elsewhere(func(r *http.Request) (*http.Response, error) {
				if !strings.HasSuffix(r.URL.Path, "/sign") {
					return after(time.Hour, r)
				}
				header := http.Header{api.HeaderMembers: {announced}, api.HeaderStateAge: {"60"}}
				return &http.Response{StatusCode: http.StatusOK, Header: header, Body: http.NoBody}, nil
			}))
			began := time.Now()
			_, err := c.Do(t.Context(), api.KeySign, api.SignRequest{Key: "k"}, nil)
			c.Close()
			if took := time.Since(began); err != nil || took > limit {
				t.Errorf("with list %s it took %v: %v", announced, took, err)
			}
		})
	}
}

func TestARunningClientTakesAFileThatWasReplaced(t *testing.T) {
	p := newApplication(t)
	c := p.start()
	p.store(memberstest.SetMembers(9, p.x, p.y, p.z))
	if list, err := c.Refresh(t.Context()); err != nil || memberstest.Names(list.Members) != "x y z" {
		t.Errorf("%v, %v", list, err)
	}
}
