package httpapi_test

import "testing"

func TestCountsAndEstimates(t *testing.T) {
	run(t, options{}, func(t *testing.T, s *server) {
		s.do("GET /v1/count", "").want(200, `{"rows":0,"bytes":0}`)
		for _, key := range []string{"a/1", "a/2", "a/%FF", "b/1"} {
			s.do("PUT /v1/kv/"+key, "value").want(200)
		}
		s.do("GET /v1/count?prefix=a/", "").want(200, `{"rows":3,"bytes":24}`)
		s.do("GET /v1/count?start=a/2&at_follower=true", "").want(200, `{"rows":3,"bytes":24}`)
		s.do("GET /v1/estimate", "").want(200, `{"bytes":32,"keys":[]}`)
		s.do("GET /v1/estimate?prefix=a/&parts=8", "").want(200, `{"bytes":24,"keys":[{"key":"a/2"},{"key_base64":"YS//"}]}`)
		s.do("GET /v1/count?start=b&end=a", "").want(400, "not less than its end")
		s.do("GET /v1/estimate?parts=0", "").want(400, "at least 1")
		s.do("GET /v1/estimate?parts=257", "").want(400, "at most 256")
	})
}
