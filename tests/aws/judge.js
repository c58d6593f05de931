// Reads one simulation of iam-simulate per line, and prints its result.
const { runSimulation } = require("@cloud-copilot/iam-simulate");

(async () => {
  for await (const line of require("readline").createInterface({ input: process.stdin })) {
    const answer = await runSimulation(JSON.parse(line), {});
    console.log(answer.overallResult ?? JSON.stringify(answer.errors));
  }
})();
