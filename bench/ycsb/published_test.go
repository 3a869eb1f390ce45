package ycsb

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/shardd/shardd/client/clienttest"
)

// templateSettings are the properties that workload_template of the Java YCSB sets, and optionalSettings those that it
// offers in comments.
const (
	templateSettings = `workload=com.yahoo.ycsb.workloads.CoreWorkload recordcount=1000000 operationcount=3000000 insertstart=0
		fieldcount=10 fieldlength=100 readallfields=true writeallfields=false fieldlengthdistribution=constant readproportion=0.95
		updateproportion=0.05 insertproportion=0 readmodifywriteproportion=0 scanproportion=0 maxscanlength=1000
		scanlengthdistribution=uniform insertorder=hashed requestdistribution=zipfian hotspotdatafraction=0.2
		hotspotopnfraction=0.8 table=usertable measurementtype=histogram histogram.buckets=1000 timeseries.granularity=1000`
	optionalSettings = `insertcount=50 maxexecutiontime=600 columnfamily=family measurementtype=raw measurement.raw.output_file=out
		measurement.trackjvm=false reportlatencyforeacherror=false latencytrackederrors=ERROR
		core_workload_insertion_retry_limit=5 core_workload_insertion_retry_interval=3`
)

func TestThePublishedTemplateLoadsAndRunsOnACluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := clienttest.Start(t, clienttest.WithNodes(1)).Client(t)
		config := func(p Properties) Config {
			p["recordcount"], p["operationcount"] = "50", "100" // as with -p
			store, err := NewClient(db, p)
			if err != nil {
				t.Fatal(err)
			}
			return Config{DB: store, Properties: p}
		}
		file := func(settings string) Properties {
			p := Properties{}
			if err := p.Read(strings.NewReader(strings.Join(strings.Fields(settings), "\r\n"))); err != nil {
				t.Fatal(err)
			}
			return p
		}
		if _, err := Load(t.Context(), config(file(templateSettings))); err != nil {
			t.Fatal(err)
		}
		// Workload C names no table, and has to find the same records.
		for _, p := range []Properties{mustWorkload(t, "c"), file(templateSettings), file(templateSettings + " " + optionalSettings)} {
			r, err := Run(t.Context(), config(p))
			if err != nil {
				t.Fatal(err)
			}
			if r.Total.Count != 100 || r.Total.ErrorCount != 0 {
				t.Errorf("%d operations, errors %v", r.Total.Count, r.ErrorExamples)
			}
		}
	})
}
