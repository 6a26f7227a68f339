package shop

import io.github.concordattx.Concordat
import io.github.concordattx.TestMode
import io.github.concordattx.spring.ConcordatTestMode
import java.util.concurrent.CompletableFuture
import kotlin.concurrent.thread
import kotlinx.coroutines.Dispatchers
import kotlinx.coroutines.async
import kotlinx.coroutines.runBlocking
import kotlinx.coroutines.withContext
import kotlinx.coroutines.yield
import org.assertj.core.api.Assertions.assertThat
import org.assertj.core.api.Assertions.assertThatThrownBy
import org.junit.jupiter.api.BeforeEach
import org.junit.jupiter.api.Test
import org.springframework.beans.factory.annotation.Autowired
import org.springframework.boot.autoconfigure.SpringBootApplication
import org.springframework.boot.test.context.SpringBootTest
import org.springframework.boot.webmvc.test.autoconfigure.AutoConfigureMockMvc
import org.springframework.jdbc.core.JdbcTemplate
import org.springframework.test.web.servlet.assertj.MockMvcTester
import org.springframework.web.bind.annotation.PostMapping
import org.springframework.web.bind.annotation.RestController

private const val INSERT = "INSERT INTO t VALUES (1)"
private const val COUNT = "SELECT count(*) FROM t"

interface Store {
    suspend fun save(sql: String)
}

@SpringBootApplication(proxyBeanMethods = false)
@RestController
open class Shop(private val jdbc: JdbcTemplate) : Store {
    override suspend fun save(sql: String) = withContext(Dispatchers.IO) { jdbc.execute(sql) }

    suspend fun saveAfterPause(sql: String) {
        yield()
        jdbc.execute(sql)
    }

    @PostMapping("/orders")
    suspend fun order() = save(INSERT)
}

@SpringBootTest(
    properties = [
        "concordat.routes[0].paths=/orders",
        "concordat.routes[0].incoming=accept",
        "logging.level.root=off",
        "spring.main.banner-mode=off",
    ],
)
@AutoConfigureMockMvc
@ConcordatTestMode
class CoroutinesTest {
    @Autowired lateinit var jdbc: JdbcTemplate

    @Autowired lateinit var mode: TestMode

    @Autowired lateinit var mvc: MockMvcTester

    @Autowired lateinit var shop: Shop

    private val ways = mapOf<String, (String) -> Unit>(
        "runBlocking on a dispatcher" to { sql -> runBlocking(Dispatchers.IO) { jdbc.execute(sql) } },
        "withContext" to { sql -> runBlocking { withContext(Dispatchers.IO) { jdbc.execute(sql) } } },
        "async" to { sql -> runBlocking { async(Dispatchers.Default) { jdbc.execute(sql) }.await() } },
        "a suspend function" to { sql -> runBlocking { shop.save(sql) } },
        "an interface, in a second function" to { sql -> runBlocking { saveIn(shop, sql) } },
        "a function that resumes" to { sql -> runBlocking(Dispatchers.IO) { shop.saveAfterPause(sql) } },
    )

    private suspend fun saveIn(store: Store, sql: String) = store.save(sql)

    private fun inRun(work: () -> Unit) = mode.client().transaction().run<Exception> { work() }

    private fun rows() = jdbc.queryForObject(COUNT, Int::class.java)

    @BeforeEach
    fun emptyTable() = jdbc.execute("CREATE TABLE IF NOT EXISTS t (n int); DELETE FROM t")

    @Test
    fun `a coroutine on another thread may only read`() {
        ways.forEach { (name, way) ->
            inRun { way(COUNT) }
            assertThatThrownBy({ inRun { way(INSERT) } }, name).hasMessageEndingWith("[context-lost]")
        }
    }

    @Test
    fun `a coroutine on the run's thread takes part`() {
        assertThatThrownBy {
            inRun {
                runBlocking { shop.saveAfterPause(INSERT) }
                error("declined")
            }
        }.hasMessage("declined")
        assertThat(rows()).isZero()
    }

    @Test
    fun `other coroutines write while a run waits for its own`() {
        val waiting = CompletableFuture<Unit>()
        val done = CompletableFuture<Unit>()
        val run = CompletableFuture.runAsync(
            {
                inRun {
                    runBlocking {
                        withContext(Dispatchers.IO) {
                            waiting.complete(Unit)
                            done.join()
                        }
                    }
                }
            },
            { thread(block = it::run) },
        )

        waiting.join()
        ways.values.forEach { it(INSERT) }
        inRun { Concordat.outside<Exception> { ways.values.forEach { it(INSERT) } } }
        done.complete(Unit)
        run.join()
        assertThat(rows()).isEqualTo(2 * ways.size)
    }

    @Test
    fun `a suspend route is refused before it runs`() {
        assertThatThrownBy { inRun { mvc.post().uri("/orders").exchange() } }.hasMessageContaining("suspend")
        assertThat(rows()).isZero()

        assertThat(mvc.post().uri("/orders").exchange()).hasStatusOk()
        assertThat(rows()).isOne()
    }
}
