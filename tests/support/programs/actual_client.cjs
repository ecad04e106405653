// Syncs with Actual's own client library as a new device: adds an account, and prints the names of all accounts.
// The first device creates the budget. Usage: node actual_client.cjs DIRECTORY URL PASSWORD ACCOUNT

const actual = require('@actual-app/api')

async function addAccount(dataDir, serverURL, password, name) {
  await actual.init({ dataDir, serverURL, password })
  const [budget] = await actual.getBudgets()
  if (budget) await actual.downloadBudget(budget.groupId)
  else await actual.runImport('Family', async () => {})
  await actual.createAccount({ name }, 1000)
  await actual.sync()
  const accounts = await actual.getAccounts()
  await actual.shutdown()
  console.log(JSON.stringify(accounts.map(account => account.name).sort()))
}

addAccount(...process.argv.slice(2))
