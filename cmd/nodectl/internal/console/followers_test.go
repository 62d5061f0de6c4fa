package console

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/operator"
)

func TestAFollowerGetsOnlyTheAnswerToItsQuestion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all followers
		started, agreed := 0, 0
		follow := func(ctx context.Context, f *follower) *problem {
			started++
			for _, text := range []string{"first", "second"} {
				if f.prompt(ctx, operator.Question{Text: text}) == nil {
					agreed++
				}
			}
			return &problem{Message: "interrupted"}
		}
		all.start("plan", follow)
		all.start("plan", follow) // from another tab
		synctest.Wait()
		if err := all.agree("plan", "first"); err != nil {
			t.Error(err)
		}
		synctest.Wait()
		if all.agree("plan", "first") == nil || all.agree("other", "second") == nil {
			t.Error("an answer was taken for another question")
		}
		all.close()
		all.start("plan", follow)
		if s := all.state("plan"); started != 1 || agreed != 1 || s.Active || s.Question != "" || s.Failure != nil {
			t.Errorf("%d started, %d agreed, %+v", started, agreed, s)
		}
	})
}
