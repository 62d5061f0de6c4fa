package api

// The names of the routes for plans.
const (
	PlanList = "plan.list"
	PlanShow = "plan.show"
	PlanPost = "plan.post"
)

// planRoutes returns the routes through which operators and approvers exchange plans and progress reports. A plan's
// document is its signed list of steps. The node only relays plans, so callers must verify them. See [Route] for the
// fields.
func planRoutes() []Route {
	return []Route{
		{Name: PlanList, Method: get, Path: "/v1/plans", Who: append(readerRoles(), Approver), Response: PostedPlans{},
			Doing: "listing plans",
			Doc:   "The plans that this node has in memory, without documents. An approver sees those that need it."},
		{Name: PlanShow, Method: get, Path: "/v1/plan", Who: append(readerRoles(), Approver),
			Query: PlanQuery{}, Response: PostedPlan{}, Doing: "asking for the plan",
			Doc: "One plan with its document. The caller verifies it."},
		{Name: PlanPost, Method: post, Path: "/v1/plans", Who: append(operatorRoles(), Approver),
			Request: PlanPostRequest{}, Response: PostedPlan{}, Doing: "posting the plan",
			Doc: "Gives this node a plan and the caller's progress with it, for others to find. " +
				"The node keeps both in memory only, and does not act on them."},
	}
}
