package shop;

import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** The application that the recipe for Java tests. */
@SpringBootApplication
@RestController
public class Bookings {
    @Autowired JdbcTemplate db;

    @PostMapping("/bookings")
    @Transactional
    public void book() {
        db.update("INSERT INTO bookings DEFAULT VALUES");
    }

    public int count() {
        return db.queryForObject("SELECT count(*) FROM bookings", int.class);
    }

    public void deleteAll() {
        db.update("DELETE FROM bookings");
    }
}
